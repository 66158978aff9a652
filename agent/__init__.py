"""The agent: the process on every node that connects its containers to the cluster's networks.

- ``daemon`` starts everything, and is the place to start reading. ``config`` reads its options.
- ``upgrade_check`` refuses what too old a release has left running. The packages run it, too.
- ``lifecycle`` supervises the daemon's subprocesses and asyncio tasks, and detects a crash loop.
- ``api`` serves the local API for the command line, and ``metrics`` serves Prometheus metrics.
- ``member`` manages this node's cluster membership, and ``session`` its connection to a manager.
- ``networks`` attaches containers to networks. It uses ``dataplane`` (the kernel), ``gossip``
  (other nodes), ``endpoints``, ``dns``, ``balancer`` (services) and ``ports`` (published ports).
- ``keeper`` and ``keeper_main`` serve sockets and take stop orders while no daemon runs.
- ``policy`` enforces network policies, and ``flows`` records connections.
- ``fastpath`` caches forwarding decisions in BPF programs.
- ``runtime`` runs containers, and ``tasks`` runs service tasks in them.
- ``images`` loads images from the managers into the engine.
- ``engines`` provides network plugins for Docker, Podman and other container engines.
- ``linux`` wraps netlink, sysctls and other kernel interfaces. ``nft`` manages nftables tables.
- ``diagnostics`` answers diagnostic queries.
- ``rehearsal`` tries a node's networks and tasks before ``swarm migrate`` changes anything.
- ``watched`` lets one component wait for the state of another. ``status`` is the node's state.

``docs/internals/architecture.md`` follows commands through these packages.
"""
