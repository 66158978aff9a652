"""Connection records for ``swarm flows``, ``swarm policy suggest`` and the web UI's graph.

- :mod:`~swarmctl.flows.collect` combines what the nodes have recorded, and says what is missing.
- :mod:`~swarmctl.flows.suggest` derives rules from flows, and :mod:`~swarmctl.flows.stack_file`
  prints them.

See ``docs/networking/flows.md``.
"""
