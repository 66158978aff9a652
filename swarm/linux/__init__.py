"""Linux interfaces that the standard library lacks, and that both the agent and the clients use.

- :mod:`~swarm.linux.nftables`: transactions and listings, through libnftables.
- :mod:`~swarm.linux.netns`: enter, create and keep network namespaces.
- :mod:`~swarm.linux.libc`: ``unshare``, ``setns``, ``mount`` and other system calls.
- :mod:`~swarm.linux.distribution`: the names of packages on this host.

Everything is synchronous and belongs in worker threads: a thread that is inside another namespace must not do
anything else. Modules keep their imports small, because short-lived processes use them too.
"""
