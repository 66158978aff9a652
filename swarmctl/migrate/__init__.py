"""``swarm migrate``: takes a Docker swarm over, moves its nodes to our agent, and goes back.

Each command continues where an interrupted one has stopped: ``journal`` records what is needed for that, beside Docker's
own directory. ``docs/docker-swarm.md`` describes the procedure.

- ``check``: what a takeover would find; the conversion itself is :mod:`manager.migrate`, run by ``converter``;
- ``forward``: the steps, which are in ``takeover`` for a Docker manager and in ``worker`` for any other node;
- ``undo``: the way back for both;
- ``host``: what these share, mainly the step that takes Docker out of swarm mode;
- ``docker``, ``drain``, ``attached``: calls to the engine and to the managers, and standalone containers;
- ``changes``, ``network_keys``: what an undo loses, and how it keeps the nodes connected.
"""
