"""Publishes ports on this host, in the routing mesh or in host mode, and filters their clients.

Start with ``RoutingMesh._update`` in :mod:`agent.ports.mesh`. It uses ``mesh_rules`` for nftables,
``mesh_links`` for routes, and ``ipv6_relay`` for IPv6 clients of IPv4 tasks. ``hostports``
publishes host-mode ports. Both pass their backends to :mod:`agent.balancer`.

``claims`` decides which ports the mesh may use, given the programs in ``host_listeners``.
``held_ports`` binds these ports to reserve them.

``directory`` stores the ports and allowlists that the managers send. ``allowlist_filter`` enforces
the allowlists with the table from ``allowlist_rules``.

``compat_connections`` preserves connections through an upgrade from 0.3. See also
``docs/networking/ports.md``.
"""
