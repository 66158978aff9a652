"""``swarm migrate``: takes over a Docker swarm, moves its nodes to our agent, and can undo both.

Each command resumes where an interrupted one left off: ``journal`` records what is needed for that, beside Docker's
own directory. ``docs/start/migrate.md`` describes the procedure.

- ``check``: what a takeover would find; the conversion itself is :mod:`manager.migrate`, run by ``converter``;
- ``status``: how far a host is, for the playbook and other tools;
- ``plan``: whether this host's tasks can be adopted, and what is interrupted;
- ``forward``: the steps, which are in ``takeover`` for a Docker manager and in ``worker`` for any other node;
- ``adoption``, ``dockerd``, ``leftovers``: how Docker leaves swarm mode without stopping its tasks;
- ``inventory``, ``probes``, ``verify``: what ran and answered before, and whether it still does;
- ``undo``: reverts either kind of migration;
- ``host``: what these share;
- ``docker``, ``drain``: calls to the engine and to the managers;
- ``attached``, ``plain_docker``, ``pauses``: standalone containers, the default socket, and tasks on other nodes;
- ``changes``, ``network_keys``: what an undo loses, and how it keeps the nodes connected.
"""
