"""Converts, completes and checks the specs that clients send and receive.

Start with ``service_specs``, which recognises a spec that a client sends back unchanged.

- ``objects`` builds the JSON of clusters and networks. Other JSON comes from
  :mod:`swarm.docker.convert`.
- ``names`` invents a name for a service that has none.
- ``kept_labels`` and ``sticky`` keep an update from removing a service's protection or data.
- ``checks`` fetches what :mod:`swarmctl.warnings` must know about the cluster or the engine.
"""
