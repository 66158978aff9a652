"""``swarm migrate``: takes over a Docker swarm, moves its nodes to our agent, and can undo both.

Start reading at ``forward``, which runs the steps in order. An interrupted command can be resumed,
because ``journal`` records its progress. ``docs/docker-swarm/migrate.md`` has the procedure.

- ``check``, ``status`` and ``plan`` examine the host without changing it. ``rehearsal`` runs
  :mod:`agent.rehearsal`, which tries the host's networks and tasks. ``engine_settings`` examines
  dockerd's settings and listeners, ``tls_port`` says how to move its TLS port, and ``findings``
  builds the results.
- ``takeover`` has the steps for a Docker manager, ``worker`` those for any other node, and ``host``
  the steps that they share. ``converter`` runs :mod:`manager.migrate` to convert Docker's state.
- ``bridging`` finds the containers for which a network should stay bridged, and ``additions``
  carries their routes over. ``network_defaults`` reads dockerd's default options for networks.
- ``adoption``, ``dockerd`` and ``leftovers`` end swarm mode without stopping the tasks.
  ``stopped`` keeps that from starting other containers. ``launch`` predicts Docker's next command
  line, and ``options`` its settings. ``storage`` checks that they lead to the same data, ``trial``
  tries them out, and ``starts`` starts Docker. ``last_reload`` lets its next stop be a normal one.
- ``leak_guard`` keeps plain text on the host while containers are off their encrypted networks.
- ``attached`` reconnects standalone containers, with ``network_ids`` for those that give an ID.
- ``plain_docker`` redirects Docker's socket, and ``socket_holders`` restarts its users.
- ``pauses`` keeps the tasks on other nodes in place.
- ``inventory``, ``probes`` and ``verify`` check that everything still works afterwards.
- ``undo`` reverts a migration. ``changes`` lists the losses, and ``network_keys`` reverts the keys.
- ``docker`` calls the engine, and ``drain`` calls the managers.
"""
