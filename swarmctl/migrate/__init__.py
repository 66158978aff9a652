"""``swarm migrate``: takes over a Docker swarm, moves its nodes to our agent, and can undo both.

Each command resumes where an interrupted one left off: ``journal`` records what is needed for that, beside Docker's
own directory. ``docs/docker-swarm.md`` describes the procedure.

- ``check``: what a takeover would find; the conversion itself is :mod:`manager.migrate`, run by ``converter``;
- ``forward``: the steps, which are in ``takeover`` for a Docker manager and in ``worker`` for any other node;
- ``undo``: reverts either kind of migration;
- ``host``: what these share, mainly the step that takes Docker out of swarm mode;
- ``docker``, ``drain``, ``attached``: calls to the engine and to the managers, and standalone containers;
- ``changes``, ``network_keys``: what an undo loses, and how it keeps the nodes connected.
"""
