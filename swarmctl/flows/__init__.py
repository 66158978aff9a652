"""Who connects to whom: ``swarm flows``, ``swarm policy suggest`` and the graph of the web page.

- :mod:`~swarmctl.flows.collect` combines what the nodes have recorded, and says what is missing.
- :mod:`~swarmctl.flows.suggest` derives rules from flows, and :mod:`~swarmctl.flows.stack_file` prints them.

See ``docs/networking/flows.md``.
"""
