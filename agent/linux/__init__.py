"""Linux interfaces that only the agent uses; :mod:`swarm.linux` has the shared ones.

- :mod:`~agent.linux.netlink`: netlink sockets and messages. Start reading here.
- :mod:`~agent.linux.rtnetlink`: links, addresses, routes and neighbours.
- :mod:`~agent.linux.conntrack`: tracked connections.
- :mod:`~agent.linux.subscription` and :mod:`~agent.linux.addresses`: change notifications.
- :mod:`~agent.linux.sysctl` and :mod:`~agent.linux.ethtool`: sysctls and checksum offload.
- :mod:`~agent.linux.forwarding`: IP forwarding, and the value that marks it as the agent's.
- :mod:`~agent.linux.descriptors`: file descriptor limits.
- :mod:`~agent.linux.privileges`: what the kernel forbids, for example in a user namespace.
- :mod:`~agent.linux.sockets`: listening sockets.
- :mod:`~agent.linux.hangup`: sending SIGHUP to a process tree.
- :mod:`~agent.linux.init_process`: stopping a container without its engine.

Everything except ``AddressMonitor`` and the last two is synchronous and belongs in worker threads.
"""
