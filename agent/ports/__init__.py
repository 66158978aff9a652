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

A port's allowlist comes from the managers, and its backends come from gossip. A node opens a port
of the routing mesh only when it has both:

1. ``allocate_endpoint`` (:mod:`manager.cluster.endpoints`) reserves the port for the service.
2. ``describe`` (:mod:`manager.rpc.ports`) lists the service's ports and allowlists for the nodes.
3. ``PortDirectory.update`` saves them, so that a restarted agent needs no manager.
4. On its own node, ``TaskBackends.set_stage`` (:mod:`agent.networks`) announces the task's ingress
   endpoint and its ports in gossip.
5. Either change runs ``RoutingMesh._update`` on each node. It asks ``MeshMembers`` what has
   changed, writes the mesh's rules, links the host to the ingress router, and then takes the
   remaining steps in order.
6. ``lifecycle.advance`` decides the owner and state of each port whose claims have changed.
7. ``PortOwners.update`` installs the allowlist, and binds the port.
8. ``Balancer.put_backend`` schedules the NAT entries that open the port.

A client's packet passes the allowlist, and the host translates its destination to the mesh's
address. The ingress router picks a task, and tunnels the packet to the task's node with the
client's address intact. The router there marks the connection, so that replies return through the
first node.

See also ``docs/networking/ports.md``.
"""
