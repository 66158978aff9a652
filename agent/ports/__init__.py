"""Publishes ports on this host, in the routing mesh or in host mode, and filters their clients.

Start with ``RoutingMesh._update`` in :mod:`agent.ports.mesh`. It uses ``mesh_rules`` for nftables,
``mesh_links`` for routes, and ``ipv6_relay`` for IPv6 clients of IPv4 tasks. ``hostports``
publishes host-mode ports. Both pass their backends to :mod:`agent.balancer`.

``mesh_members`` tracks the nodes and tasks on the ingress network, and ``claims`` derives the ports
that each service wants. ``lifecycle`` is the state machine that gives a port to one owner, which
may be a program in ``host_listeners``. ``owners`` applies its decisions, and reserves ports with
``held_ports``.

``directory`` stores the ports and allowlists that the managers send. ``allowlist_filter`` enforces
the allowlists with the table from ``allowlist_rules``.

``compat_connections`` preserves connections through an upgrade from 0.3. See also
``docs/networking/ports.md``.
"""
