"""The joint simulation: managers, daemons and gossip together, on one virtual clock.

See ``docs/internals/testing.md``.

- ``hosts``: machines, their processes, and TCP between them. ``rpc``: gRPC on those connections.
- ``managers``, ``agents``: the product's processes on a host. ``daemon_parts`` gives the daemon
  the models below.
- ``kernel``, ``engine``, ``engine_client``, ``containers``, ``keeper``, ``gossip``: the models.
- ``world``: a swarm of such hosts, and its user.
- ``faults``: what can stall. ``rules``: what must hold. ``scenario``: the course of a seed, and
  ``daemon_faults`` the courses that hit daemons, kernels and engines. ``disks`` has the course
  with slow disks, and ``busy_engine`` those in which an engine hangs on one container,
  or restarts it.
"""
