"""The fast path: a cache in the kernel of what the ordinary path has done with a connection's packets.

Established TCP and UDP connections skip the router's IP stack: within a node, between nodes, and in
the routing mesh. Their tunnels also skip the VXLAN device and the host's IP stack.
The programs learn by watching the ordinary path, and forget after a second, so the agent never writes an entry. It only
attaches the programs, and empties the cache after every change (:mod:`agent.dataplane.kernel.kernel`).

- ``cache.h`` (start here), ``packet.h``, ``router.c``, ``host.c``: the programs.
  ``deploy/build_programs.py`` compiles them.
- :mod:`~agent.fastpath.fastpath`: ``FastPath`` attaches, repairs and removes them.
- :mod:`~agent.fastpath.libbpf`: loads them, and accesses their maps.
- :mod:`~agent.fastpath.abilities`: what depends on the kernel's version.
- :mod:`~agent.fastpath.tracking`: makes up for the packets that connection tracking misses.
- :mod:`~agent.fastpath.tc`: the qdiscs and filters that run them; :mod:`~agent.fastpath.underlay`: their place on the
  host's interface.

More in ``docs/internals/fast-path.md``.
"""

from agent.fastpath.fastpath import UPLINK, FastPath, uplink_name

__all__ = ["UPLINK", "FastPath", "uplink_name"]
