"""Linux interfaces that the standard library lacks, shared by the agent and the clients.

- ``nftables`` runs transactions and listings, for which ``libnftables`` keeps that library in a
  helper process. ``iptables`` runs iptables.
- ``firewall`` predicts the verdicts of other programs' rules. ``firewall_reader`` reads the rules,
  using the parsers ``firewall_nftables`` and ``firewall_iptables``.
- ``netns`` enters, creates and persists network namespaces.
- ``libc`` wraps ``unshare``, ``setns``, ``mount`` and other system calls.
- ``capabilities`` checks for the privileges of a lab.
- ``userns`` detects a user namespace, and sizes socket buffers.
- ``mounts`` reads the mount table, and ``cgroups`` finds missing controllers.
- ``cgroup_usage`` reads what a container uses, and ``traffic`` the counters of its interfaces.
- ``capacity`` reads the host's cores and memory, and ``ipv6`` detects a kernel without IPv6.
- ``peers`` finds the root directory of the process behind a Unix socket.
- ``systemd`` reads the properties of units.
- ``interface_names`` recognises the interfaces of container engines.
- ``distribution`` names the packages of this host's distribution.

All calls are synchronous and belong in worker threads. A thread that is inside another namespace
must not do anything else. The modules import little, because short-lived processes use them too.
"""
