"""Load balancing for services: virtual addresses and published ports, with nftables.

Every node distributes the connections of its own containers, and of the clients that connect to its ports.
A connection keeps its backend, and the backend sees the client's own address.

- :mod:`agent.balancer.balancer`: ``Balancer`` writes services into the kernel.
- :mod:`agent.balancer.backends`: which backends a service has, and which receive new connections.
- :mod:`agent.balancer.rules`: the nftables tables for virtual addresses and for published ports.
- :mod:`agent.balancer.planner`: which changes a table needs.
- :mod:`agent.ports.hostports`: ports that are published on this host only.
- :mod:`agent.ports.mesh`: the routing mesh, for ports that are published on every node, with
  :mod:`agent.ports.mesh_rules`, :mod:`agent.ports.mesh_links` and :mod:`agent.ports.ipv6_relay`.
- :mod:`agent.ports.compat_connections`: connections that began under an earlier release.
- :mod:`agent.balancer.host_addresses`: the host's addresses, for ports that are published on some of them.
- :mod:`agent.ports.host_listeners`: ports that host processes listen on.
- :mod:`agent.ports.claims`: which ports the mesh gets, and
  :mod:`agent.ports.held_ports`: the sockets that keep other programs from taking them.
- :mod:`agent.ports.allowlist_filter`: which clients may use a port, with
  :mod:`agent.ports.directory` and :mod:`agent.ports.allowlist_rules`.
- :mod:`agent.balancer.stale_connections`: tracked connections that outlive a change of a service.

More: ``docs/networking/load-balancing.md`` and ``docs/networking/ports.md``.
"""

from agent.balancer.backends import Backend
from agent.balancer.balancer import Balancer

__all__ = ["Backend", "Balancer"]
