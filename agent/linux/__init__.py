"""Linux interfaces that only the agent uses; :mod:`swarm.linux` has the shared ones.

- :mod:`~agent.linux.netlink`: sockets and messages; :mod:`~agent.linux.rtnetlink` for links, addresses, routes
  and neighbours, :mod:`~agent.linux.conntrack` for tracked connections, :mod:`~agent.linux.subscription` for
  notifications, and :mod:`~agent.linux.addresses` for those about addresses.
- :mod:`~agent.linux.sysctl`: sysctls of a network namespace; :mod:`~agent.linux.ethtool`: checksum offload.
- :mod:`~agent.linux.descriptors`: file descriptor limits and numbers; :mod:`~agent.linux.sockets`: listening sockets.

Everything except the address monitor is synchronous and belongs in worker threads.
"""
