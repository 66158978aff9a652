"""This node's session with a manager.

The session receives tasks, keys and the list of managers, and sends task states and heartbeats.
Start with ``core``.

- ``core``: the session as a state machine.
- ``events``: the inputs and outputs of the state machine.
- ``assignments``: the tasks of this node.
- ``managers``: chooses the manager to contact.
- ``wire``: validates and converts messages from managers.
- ``service``: :class:`Session`, which drives the state machine and makes its gRPC calls. All other
  streams from managers are read through :meth:`Session.follow`.

If any call of a session fails, the whole session ends, and starts again after a random pause with a
manager chosen at random.

Source: SwarmKit ``agent/session.go``, ``api/dispatcher.proto``.
"""
