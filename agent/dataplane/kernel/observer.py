"""Reads the state of a scope from the kernel. Runs in the scope's network namespace."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from agent.dataplane.drivers import container, firewalld, ipsec, iptables, unmanaged
from agent.dataplane.names import (
    BRIDGE,
    BRIDGES_TABLE,
    BROADCAST_MAC,
    DEFAULT_MAC,
    DEVICE_GROUP,
    ESP_TABLE,
    FORWARD_TABLE,
    IPSEC_PEER,
    IPSEC_ROUTING_TABLE,
    IPSEC_SCOPE,
    MESH_PEER,
    MESH_PROTOCOL,
    MULTICAST_TABLE,
    OUTBOUND_PREFIX,
    PORT_PREFIX,
    RESPONDER,
    ROUTE_PROTOCOL,
    TABLE,
    TUNNEL_TABLE,
    VXLAN_PREFIX,
)
from agent.dataplane.plan import objects
from agent.dataplane.plan.objects import (
    ENCRYPTION,
    FORWARDING,
    ISOLATION,
    MESH,
    OUTBOUND,
    TUNNEL,
    KernelObject,
    Key,
    ScopeState,
    keyed,
)
from agent.linux import ethtool, forwarding, privileges
from agent.linux.rtnetlink import (
    NUD_NOARP,
    NUD_PERMANENT,
    RTN_LOCAL,
    RTN_UNICAST,
    RTN_UNREACHABLE,
    Link,
    RouteEntry,
    RouteSocket,
)
from agent.linux.sysctl import IpSysctls
from agent.nft import Chain, Table, compare
from swarm.contract import MESH_DEVICE
from swarm.linux.netns import in_netns
from swarm.linux.nftables import Listing, Nftables
from swarm.util.ip import IPAddress

_MAIN_PRIORITY = 32766
_TABLES = {
    TUNNEL: (("inet", TUNNEL_TABLE),),
    OUTBOUND: (("inet", TABLE),),
    FORWARDING: (("inet", FORWARD_TABLE),),
    ISOLATION: (("ip6", BRIDGES_TABLE),),
    ENCRYPTION: (("ip", ESP_TABLE), ("ip6", ESP_TABLE), ("netdev", ESP_TABLE)),
    IPSEC_SCOPE: (("inet", TABLE),),
}
_ROUTER_TABLES = (
    ("netdev", TABLE),
    ("ip6", TABLE),
    ("inet", TABLE),
    ("ip", MULTICAST_TABLE),
    ("ip6", MULTICAST_TABLE),
)
_BRIDGE_TABLE = ("bridge", TABLE)
_ROUTER_LINKS = (VXLAN_PREFIX, PORT_PREFIX, "lo", BRIDGE, RESPONDER)


def observe(
    scope: str, wanted: ScopeState, nft: Nftables, vtep: IPAddress, ipsec_netns: int | None
) -> dict[Key, KernelObject]:
    """Read the data plane's kernel objects in a scope. ``ipsec_netns`` has the IPsec objects.

    Sysctls, offloads and container interfaces are only read if ``wanted`` has them, because others
    may also configure those. A table counts as changed unless ``wanted`` has it.
    """
    if scope.endswith(MESH):
        with RouteSocket() as netlink:
            return keyed((*_mesh_objects(netlink, wanted, scope == MESH), *_settings(wanted)))
    observed: list[KernelObject] = []
    tables = _TABLES.get(scope, _ROUTER_TABLES)
    if (objects.PlannedTable, *_BRIDGE_TABLE) in wanted:  # Some kernels lack the bridge family.
        tables = (*tables, _BRIDGE_TABLE)
    for family, table in tables:
        listing = compare.read(nft, Table(name=f"{family} {table}"))
        if listing is not None:
            observed += _table_objects(family, table, listing, wanted)
    if scope == ENCRYPTION:
        if ipsec_netns is not None:
            with in_netns(ipsec_netns):
                observed += ipsec.observe(vtep)
        observed += (*_settings(wanted), *_forwarding_barrier(vtep.version))
    elif scope == IPSEC_SCOPE:
        with RouteSocket() as netlink:
            inside = _netlink_objects(netlink, list(filter(None, [netlink.link(IPSEC_PEER)])))
            observed += (item for item in inside if not isinstance(item, objects.VethPort))
        observed += _settings(wanted)
    elif scope == FORWARDING:
        observed += _settings(wanted)
        rules = [item for item in wanted.values() if isinstance(item, objects.AcceptRule)]
        for program in {rule.program for rule in rules}:
            observed += iptables.observe(program)
        observed += firewalld.observe(nft)
    elif scope not in {TUNNEL, ISOLATION}:
        prefixes = (OUTBOUND_PREFIX,) if scope == OUTBOUND else _ROUTER_LINKS
        with RouteSocket() as netlink:
            # The host's own interfaces may have similar names.
            links = netlink.links_in_group(DEVICE_GROUP) if scope == OUTBOUND else netlink.links()
            links = [link for link in links if link.name.startswith(prefixes)]
            observed += _netlink_objects(netlink, links)
        observed += _settings(wanted)
        observed += observe_containers(wanted)
    return keyed(observed)


def observe_containers(wanted: ScopeState) -> Iterator[KernelObject]:
    """Yield the current state of the container interfaces in ``wanted``."""
    with RouteSocket() as netlink:
        for item in wanted.values():
            if isinstance(item, objects.ContainerInterface) and (port := netlink.link(item.ifname)):
                if not item.is_managed:
                    yield unmanaged.observe(item, port, netlink)
                elif observed := container.observe(item, port.index):
                    yield observed


def _table_objects(
    family: str, name: str, listing: Listing, wanted: ScopeState
) -> Iterator[KernelObject]:
    table = wanted.get((objects.PlannedTable, family, name))
    if not isinstance(table, objects.PlannedTable) or compare.difference(table.definition, listing):
        chains = {item["chain"]["name"]: Chain() for item in listing if "chain" in item}
        changed = Table(name=f"{family} {name}", chains=chains)
        table = objects.PlannedTable(family=family, name=name, definition=changed)
    yield table
    for key, elements in compare.listed_elements(listing).items():
        for value, data in elements.items():
            yield objects.SetElement(family=family, table=name, set=key, value=value, data=data)


def _forwarding_barrier(version: int) -> Iterator[KernelObject]:
    """Yield the rule and the route that only a host without header rewriting has for IPsec."""
    if privileges.can_rewrite_headers():
        return
    table = IPSEC_ROUTING_TABLE
    with RouteSocket() as netlink:
        for rule in netlink.rules(version):
            if rule.table == table:
                yield objects.RoutingRule(rule=rule)
        for route in netlink.routes(version, RTN_UNREACHABLE):
            if route.table == table:
                yield objects.Route(
                    target=route.target, kind="unreachable", table=table, protocol=route.protocol
                )


def _mesh_objects(
    netlink: RouteSocket, wanted: ScopeState, on_host: bool
) -> Iterator[KernelObject]:
    """Yield the kernel objects at one end of the routing mesh's link."""
    if on_host:
        protocols = {MESH_PROTOCOL, ROUTE_PROTOCOL}
        end = MESH_DEVICE
        host_end = netlink.link(end)
        links = [host_end] if host_end else []
    else:
        protocols = {MESH_PROTOCOL}
        end = MESH_PEER
        links = netlink.links()
    names = {}
    for link in links:
        if link.name == end:
            yield objects.MeshLink(ifname=end, mtu=link.mtu if link.up else 0)
        if link.name.startswith((end, VXLAN_PREFIX)):
            names[link.index] = link.name
    for index, address in netlink.addresses():
        item = objects.Address(ifname=names.get(index, ""), address=address)
        if item.key in wanted:
            yield item
    if not on_host:
        for index, state, mac, ip in netlink.neighbours():
            if state == NUD_NOARP and index in names and ip is not None and ip.is_link_local:
                yield objects.Neighbour(ifname=names[index], ip=ip, mac=mac, permanent=False)
    for version in (4, 6):
        for route in netlink.routes(version):
            if route.protocol in protocols and route.ifindex in names:
                yield objects.Route(
                    target=route.target,
                    kind="local" if route.kind == RTN_LOCAL else "unicast",
                    ifname=names[route.ifindex],
                    via=route.via,
                    table=route.table,
                    protocol=route.protocol,
                )
        if not on_host:
            for rule in netlink.rules(version):
                if 0 < rule.priority < _MAIN_PRIORITY:
                    yield objects.RoutingRule(rule=rule)


def _netlink_objects(netlink: RouteSocket, links: list[Link]) -> Iterator[KernelObject]:
    names = {link.index: link.name for link in links}
    for link in links:
        yield from _link_objects(link)
        if link.kind == "vxlan":
            for mac, vtep in netlink.fdb_entries(link.index, learned=not link.learns):
                if mac in {BROADCAST_MAC, DEFAULT_MAC}:
                    yield objects.FloodEntry(ifname=link.name, mac=mac, vtep=vtep)
                else:
                    yield objects.FdbEntry(ifname=link.name, mac=mac, vtep=vtep)
        elif link.kind == "bridge":
            yield from _bridge_objects(netlink, link, links)
    for index, address in netlink.addresses():
        if index in names and not address.ip.is_loopback:
            yield objects.Address(ifname=names[index], address=address)
    for entry in netlink.neighbours():
        if entry.state & NUD_PERMANENT and entry.ip is not None and entry.ifindex in names:
            ifname = names[entry.ifindex]
            kind = objects.ProxyNeighbour if ifname == RESPONDER else objects.Neighbour
            yield kind(ifname=ifname, ip=entry.ip, mac=entry.mac)
    for version in (4, 6):
        for route in netlink.routes(version):
            if route.protocol == ROUTE_PROTOCOL:
                yield from _route_objects(route, names)


def _bridge_objects(
    netlink: RouteSocket, bridge: Link, links: list[Link]
) -> Iterator[KernelObject]:
    ports = {}
    for link in links:
        port = link.bridge_port
        if port is not None and port.master == bridge.index:
            ports[link.index] = link.name
            yield objects.BridgePort(ifname=link.name, isolated=port.isolated, learns=port.learns)
    for index, mac in netlink.bridge_entries():
        if index in ports:
            yield objects.BridgeEntry(ifname=ports[index], mac=mac)


def _link_objects(link: Link) -> Iterator[KernelObject]:
    # Report MTU 0 for a link that is down. The resulting Put sets the MTU and brings it up.
    mtu = link.mtu if link.up else 0
    if link.kind == "bridge":
        yield objects.Bridge(ifname=link.name, mac=link.mac, mtu=mtu)
    elif link.name == RESPONDER:
        yield objects.Responder(ifname=link.name, mtu=mtu)
    elif link.kind == "vxlan" and link.local is not None:
        yield objects.VxlanDevice(
            ifname=link.name,
            vni=link.vni,
            port=link.port,
            local=link.local,
            mac=link.mac,
            mtu=mtu,
            source_ports=link.source_ports,
            learns=link.learns,
        )
    elif link.kind == "veth":
        yield objects.VethPort(ifname=link.name, endpoint_id=link.alias, mac=link.mac, mtu=mtu)
        if link.alias:
            yield objects.Alias(ifname=link.name, text=link.alias)


def _route_objects(route: RouteEntry, names: Mapping[int, str]) -> Iterator[objects.Route]:
    if route.kind == RTN_UNICAST and route.ifindex in names:
        yield objects.Route(
            target=route.target, kind="unicast", ifname=names[route.ifindex], via=route.via
        )
    elif route.kind == RTN_LOCAL:
        yield objects.Route(target=route.target, kind="local")
    elif route.kind == RTN_UNREACHABLE:
        yield objects.Route(target=route.target, kind="unreachable")


def _settings(wanted: ScopeState) -> Iterator[KernelObject]:
    with IpSysctls() as sysctls:
        for item in wanted.values():
            if isinstance(item, objects.ChecksumOffload):
                enabled = ethtool.checksum_offload(item.ifname)
                yield objects.ChecksumOffload(ifname=item.ifname, enabled=enabled)
            elif isinstance(item, objects.HostForwarding) and forwarding.is_enabled(item.version):
                yield item
            elif isinstance(item, objects.Sysctl):
                value = sysctls.read(item.path)
                if value is not None:
                    yield objects.Sysctl(path=item.path, value=value, ifname=item.ifname)
