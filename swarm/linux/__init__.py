"""Linux interfaces that the standard library does not offer; there is one module for each.

- :mod:`~swarm.linux.netlink`: sockets and messages; :mod:`~swarm.linux.rtnetlink` for links, addresses, routes
  and neighbours, :mod:`~swarm.linux.conntrack` for tracked connections.
- :mod:`~swarm.linux.nftables`: transactions and listings, through libnftables.
- :mod:`~swarm.linux.netns`: enter, create and keep network namespaces.
- :mod:`~swarm.linux.sysctl`: sysctls of a network namespace; :mod:`~swarm.linux.ethtool`: checksum offload.
- :mod:`~swarm.linux.libc`: ``unshare``, ``setns``, ``mount`` and other system calls.
- :mod:`~swarm.linux.descriptors`: file descriptor limits and numbers; :mod:`~swarm.linux.sockets`: listening sockets.

Everything is synchronous and belongs in worker threads: a thread that is inside another namespace must not do
anything else. Modules keep their imports small, because short-lived processes use them too.
"""
