"""The agent: the process on every node that connects its containers to the cluster's networks.

- ``daemon`` starts everything, ``config`` reads its options, and ``metrics`` exports Prometheus metrics;
- ``api``: the local API, used by the command line;
- ``member``: this node's cluster membership; ``session``: its connection to a manager;
- ``networks``: attaches containers to networks, with ``dataplane`` (the kernel), ``gossip`` (endpoints of other
  nodes), ``dns`` and ``balancer`` (services); ``keeper`` and ``dns_standby`` serve sockets while no daemon runs;
- ``policy`` enforces network policies, ``flows`` records connections, and ``fastpath`` caches forwarding decisions;
- ``runtime`` runs containers, and ``tasks`` runs service tasks in them;
- ``engines``: network plugins for Docker, Podman and other container engines;
- ``linux``: netlink, sysctls and other interfaces of the kernel;
- ``diagnostics``: answers diagnostic queries; ``processes``: tracks processes that outlive the agent.

``docs/internals/architecture.md`` follows a command through these packages.
"""
