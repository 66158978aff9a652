"""This node's session with a manager: receives tasks, keys and the manager list, and sends task states and heartbeats.

- ``core``: the session as a state machine; ``events``: its inputs and outputs.
- ``assignments``: the tasks of this node; ``managers``: which manager to contact.
- ``wire``: checks and converts what a manager sends.
- ``service``: :class:`Session`, which drives the core and makes its calls over gRPC. All other streams of the managers
  are read through :meth:`Session.follow`.

If any call of a session fails, the whole session ends, and starts again after a random pause with a manager
chosen at random.

Source: SwarmKit ``agent/session.go``, ``api/dispatcher.proto``.
"""
