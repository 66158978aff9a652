"""Load balancing for services: virtual addresses and published ports, with nftables.

Every node distributes the connections of its own containers, and of the clients that connect to its ports.
A connection keeps its backend, and the backend sees the client's own address.

- :mod:`agent.balancer.balancer`: ``Balancer`` writes services into the kernel.
- :mod:`agent.balancer.backends`: which backends a service has, and which receive new connections.
- :mod:`agent.balancer.rules`: the nftables tables for virtual addresses and for published ports.
- :mod:`agent.balancer.planner`: which changes a table needs.
- :mod:`agent.balancer.hostports`: ports that are published on this host only.
- :mod:`agent.balancer.mesh`: the routing mesh, for ports that are published on every node, with
  :mod:`agent.balancer.mesh_rules`, :mod:`agent.balancer.mesh_links` and :mod:`agent.balancer.ipv6_relay`.
- :mod:`agent.balancer.mesh_upgrade`: connections that began under an earlier release.
- :mod:`agent.balancer.host_addresses`: the host's addresses, for ports that are published on some of them.
- :mod:`agent.balancer.host_listeners`: ports that host processes listen on.
- :mod:`agent.balancer.port_claims`: which ports the mesh gets, and
  :mod:`agent.balancer.held_ports`: the sockets that keep other programs from taking them.
- :mod:`agent.balancer.client_filter`: which clients may use a port, with
  :mod:`agent.balancer.port_directory` and :mod:`agent.balancer.client_rules`.
- :mod:`agent.balancer.stale_connections`: tracked connections that outlive a change of a service.

More: ``docs/networking/load-balancing.md`` and ``docs/networking/ports.md``.
"""

from agent.balancer.backends import Backend
from agent.balancer.balancer import Balancer

__all__ = ["Backend", "Balancer"]
