"""Reads and configures an interface inside a container's network namespace."""

from __future__ import annotations

import ipaddress
from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace
from functools import partial
from typing import Final

from agent.dataplane.drivers import tuning
from agent.dataplane.model import MIN_MTU_IPV6
from agent.dataplane.names import MESH_PROTOCOL, OPTIONS_PROTOCOL, ROUTE_PROTOCOL
from agent.dataplane.plan import mesh_task_rules, reply_rules
from agent.dataplane.plan.objects import ContainerInterface, ContainerRoutes
from agent.dataplane.plan.reply_rules import REPLY_TABLE
from agent.linux import forwarding, privileges
from agent.linux.empty_namespaces import empty_namespaces
from agent.linux.netlink import Message, attribute
from agent.linux.rtnetlink import (
    LOOPBACK,
    NUD_PERMANENT,
    RT_TABLE_MAIN,
    RTN_UNICAST,
    Link,
    RouteEntry,
    RouteSocket,
    Rule,
    create_rule,
    delete_address,
    delete_route,
    delete_rule,
    put_address,
    put_neighbour,
    put_route,
    set_link,
)
from agent.linux.sysctl import IpSysctls
from agent.nft import Table, compare
from agent.nft.table import change_commands, replace_commands
from swarm.errors import InvalidArgumentError, NotFoundError
from swarm.linux.netns import in_netns
from swarm.linux.nftables import Nftables
from swarm.util.ip import IPAddress, IPInterface, IPNetwork

OPTIONS_METRIC: Final = 10_000
"""Base metric of the routes that a network's options add to a container.

It is high so that the container's own routes take precedence. The interface index is added, so that
several networks can route the same target, and the network that was connected first wins.
"""

OPTIONS_TABLES: Final = 6500
"""Highest table number and rule priority for routes through a gateway container.

If these routes were in the main table, Docker would refuse any new interface whose address they
cover. Each prefix length has its own table, and the rules emulate a single table: the longest
prefix wins, and the container's own route wins a tie.
"""

REPLY_METRIC: Final = 2**31 - 1
"""Metric of the default route for replies to the routing mesh's clients.

Programs such as strongSwan ignore the routing rules, and take the default route with the lowest
metric in any table for their way out. This is the highest one that also fits a signed integer.
"""

_RTPROT_KERNEL = 2
_RTA_PREFSRC = 7


def observe(wanted: ContainerInterface, port_index: int) -> ContainerInterface | None:
    """Return the current state of a managed interface, or None if it is missing.

    If the namespace's path no longer exists although the port does (its first process has ended,
    another is still running), the interface cannot be read, and is assumed to be right. Nor is
    there anything to repair if an engine has taken the interface from a container that has ended.

    Args:
        wanted: identifies the namespace and the interface.
        port_index: the interface index of the other end of the veth pair.
    """
    try:
        with in_netns(wanted.netns), RouteSocket() as netlink:
            link = netlink.link(wanted.name)
            if link is not None and link.peer == port_index:
                # If the user has disabled IPv6, that is no fault.
                possible = wanted if link.ipv6 else wanted.without_ipv6()
                observed = _read(possible, link, netlink)
                return wanted if possible.matches(observed) else observed
    except (NotFoundError, InvalidArgumentError):
        return wanted
    return wanted if empty_namespaces([wanted.netns]) else None


def _read(wanted: ContainerInterface, link: Link, netlink: RouteSocket) -> ContainerInterface:
    addresses = netlink.addresses()
    entries = _route_entries(netlink, wanted, link.index)
    is_complete = (
        link.up
        and not _missing_subnets(wanted, entries)
        and _has_basics(netlink, wanted, link.index)
        and _has_rules(netlink, wanted.option_routes, entries)
    )
    reply_routes = _reply_routes(netlink, wanted, link.index)
    if reply_routes and not _has_mesh_table(wanted):
        reply_routes = frozenset()
    return replace(
        wanted,
        name=link.name,
        mac=link.mac,
        mtu=link.mtu,
        addresses=frozenset(address for index, address in addresses if index == link.index),
        routes=_own_routes(entries, ROUTE_PROTOCOL),
        option_routes=_own_routes(entries, OPTIONS_PROTOCOL),
        reply_routes=reply_routes,
        is_complete=is_complete,
    )


def configure(wanted: ContainerInterface, *, is_new: bool) -> None:
    """Bring the interface into its wanted state. Sysctls are set only if it ``is_new``."""
    with in_netns(wanted.netns), RouteSocket() as netlink:
        link = netlink.link(wanted.name)
        if link is None:
            raise NotFoundError(f"the container no longer has an interface {wanted.name}")
        index = link.index
        # The MTU comes first: below 1280 the kernel removes IPv6 from an interface with all its
        # settings, and above that it enables it again with defaults.
        is_new |= wanted.ipv6 and link.mtu < MIN_MTU_IPV6
        if (link.mtu, link.mac) != (wanted.mtu, wanted.mac):
            netlink.request(set_link(index, mtu=wanted.mtu, mac=wanted.mac))
            link = netlink.link(wanted.name) or link
        if wanted.ipv6 and not (tuning.enable_ipv6(wanted, link) if is_new else link.ipv6):
            wanted = wanted.without_ipv6()
        if is_new:
            forwarding.replace_inherited_marker(netlink)
        if is_new and wanted.is_routed:
            tuning.tune_for_router(wanted, link, netlink)
        requests = [set_link(LOOPBACK, up=True), set_link(index, up=True)]
        # A router's IPv6 subnets are behind it, not on the link, so they get no prefix route.
        requests += [
            put_address(index, address, prefix_route=address.version == 4 or not wanted.is_routed)
            for address in sorted(wanted.addresses, key=str)
        ]
        entries = _route_entries(netlink, wanted, index) if link.up else []
        if link.up:  # the kernel adds the route to a subnet only along with a new address
            requests += [
                _put_subnet_route(address, index) for address in _missing_subnets(wanted, entries)
            ]
        for hop in wanted.permanent_neighbours:
            requests.append(put_neighbour(index, hop, wanted.gateway_mac))
        for protocol, metric, routes in (
            (ROUTE_PROTOCOL, wanted.metric, wanted.routes),
            (OPTIONS_PROTOCOL, OPTIONS_METRIC + index, wanted.option_routes),
        ):
            requests += _route_requests(routes, entries, protocol, index, metric)
        for source, via in wanted.reply_routes:
            requests += _reply_route_requests(netlink, index, via)
            requests += _reply_rule_requests(netlink, wanted, source)
        if link.up:  # An existing link may have outdated addresses.
            own = (address for link_index, address in netlink.addresses() if link_index == index)
            requests += [delete_address(index, address) for address in wanted.outdated(own)]
        netlink.request(*requests)
        if wanted.reply_routes:
            _put_mesh_table(wanted)


def _route_requests(
    routes: ContainerRoutes, entries: Iterable[RouteEntry], protocol: int, index: int, metric: int
) -> Iterator[Message]:
    """Yield the requests that replace an interface's routes of one protocol."""
    wanted = {(*route, _table(protocol, *route)) for route in routes}
    put = partial(put_route, protocol=protocol, index=index, metric=metric)
    for target, via, table in sorted(wanted, key=str):
        yield put(target, via=via, table=table, onlink=via is not None and via.version == 4)
    if protocol == OPTIONS_PROTOCOL:
        yield from map(create_rule, _rules(routes))
    existing = {
        (entry.target, entry.via, entry.table) for entry in entries if entry.protocol == protocol
    }
    for target, via, table in existing - wanted:
        yield delete_route(target, protocol=protocol, index=index, via=via, table=table)


def _table(protocol: int, target: IPNetwork, via: IPAddress | None) -> int:
    if protocol != OPTIONS_PROTOCOL or via is None:
        return RT_TABLE_MAIN
    return OPTIONS_TABLES - 2 * target.prefixlen


def _rules(option_routes: ContainerRoutes) -> list[Rule]:
    """Return the routing rules that select the tables of ``option_routes``, sorted by priority."""
    rules = set()
    for target, via in option_routes:
        table = _table(OPTIONS_PROTOCOL, target, via)
        if table != RT_TABLE_MAIN:
            rule = partial(Rule, version=target.version)
            rules.add(rule(table=RT_TABLE_MAIN, priority=table - 1, min_length=target.prefixlen))
            rules.add(rule(table=table, priority=table))
    return sorted(rules, key=lambda rule: rule.priority)


def _has_rules(
    netlink: RouteSocket, routes: ContainerRoutes, entries: Iterable[RouteEntry]
) -> bool:
    """Return whether the routes added by a network's options have the right tables and rules."""
    missing = set(_rules(routes))
    for version in {rule.version for rule in missing}:
        missing.difference_update(netlink.rules(version))
    if missing:
        return False
    return all(
        entry.table == _table(entry.protocol, entry.target, entry.via)
        for entry in entries
        if entry.protocol == OPTIONS_PROTOCOL
    )


def _reply_route_requests(netlink: RouteSocket, index: int, via: IPAddress) -> list[Message]:
    """Return the requests that make ``via`` the next hop of the reply table's best default route.

    It is added first, so that replies have a route throughout.
    """
    default = ipaddress.ip_network((bytes(len(via.packed)), 0))
    existing = [
        route
        for route in netlink.routes(via.version)
        if (route.table, route.target) == (REPLY_TABLE, default)
    ]
    requests = []
    if (index, via, REPLY_METRIC) not in {(old.ifindex, old.via, old.metric) for old in existing}:
        put = partial(put_route, protocol=MESH_PROTOCOL, table=REPLY_TABLE, metric=REPLY_METRIC)
        # Without `onlink`, a task's rules could hide the next hop.
        requests.append(put(default, index=index, via=via, onlink=via.version == 4))
    requests += [
        delete_route(
            default,
            protocol=old.protocol,
            index=old.ifindex if old.kind == RTN_UNICAST else None,
            via=old.via,
            kind=old.kind,
            table=REPLY_TABLE,
            metric=old.metric,
        )
        for old in existing
        if old.metric < REPLY_METRIC
    ]
    return requests


def _reply_rule_requests(
    netlink: RouteSocket, wanted: ContainerInterface, source: IPAddress
) -> list[Message]:
    """Return the requests that create or move the reply rules of an ingress address."""
    existing = netlink.rules(source.version)
    use_nat = not privileges.can_rewrite_headers()
    rules = reply_rules.wanted_rules(wanted, source, existing, use_nat=use_nat)
    missing = [rule for rule in rules if rule not in existing]
    outdated = reply_rules.own_rules(existing).difference(rules)
    last_first = sorted(outdated, key=lambda rule: rule.priority, reverse=True)
    return [*map(create_rule, missing), *map(delete_rule, last_first)]


def _reply_routes(
    netlink: RouteSocket, wanted: ContainerInterface, index: int
) -> frozenset[tuple[IPAddress, IPAddress]]:
    """Return the wanted reply routes whose route and rules are in place."""
    return frozenset(
        (source, via)
        for source, via in wanted.reply_routes
        if not _reply_route_requests(netlink, index, via)
        and not _reply_rule_requests(netlink, wanted, source)
    )


def _mesh_table(wanted: ContainerInterface) -> Table:
    return mesh_task_rules.table(
        wanted.name,
        wanted.addresses,
        wanted.mesh_protocols,
        use_nat=not privileges.can_rewrite_headers(),
        may_route=wanted.may_route,
    ).definition


def _has_mesh_table(wanted: ContainerInterface) -> bool:
    table = _mesh_table(wanted)
    with Nftables() as nft:
        return not compare.difference(table, compare.read(nft, table))


def _put_mesh_table(wanted: ContainerInterface) -> None:
    """Create or repair a task's table for the routing mesh, and keep its recorded clients."""
    table = _mesh_table(wanted)
    with Nftables() as nft:
        listing = compare.read(nft, table)
        if not compare.difference(table, listing):
            return
        if listing is None:  # Only create: the monitor takes a deletion for damage.
            nft.run("\n".join(change_commands(None, table, {}, {})))
        else:
            nft.run("\n".join(replace_commands(table, {}, listing)))
    with IpSysctls() as sysctls:
        sysctls.write("net/ipv4/conf/all/src_valid_mark", "1")  # Let rp_filter use the mark.
    if "sctp" in wanted.mesh_protocols:
        tuning.widen_sctp_scope()


def _route_entries(
    netlink: RouteSocket, wanted: ContainerInterface, index: int
) -> list[RouteEntry]:
    """Return all routes through a container's interface."""
    routes = list(netlink.routes(4))
    if wanted.ipv6:
        routes += netlink.routes(6)
    return [route for route in routes if route.ifindex == index]


def _own_routes(entries: Iterable[RouteEntry], protocol: int) -> ContainerRoutes:
    return frozenset((route.target, route.via) for route in entries if route.protocol == protocol)


def _missing_subnets(
    wanted: ContainerInterface, entries: Collection[RouteEntry]
) -> list[IPInterface]:
    """Return the IPv4 addresses whose subnet has no on-link route."""
    on_link = {entry.target for entry in entries if entry.direct}
    return [
        address
        for address in wanted.addresses
        if address.version == 4
        and address.network.num_addresses > 1
        and address.network not in on_link
    ]


def _put_subnet_route(address: IPInterface, index: int) -> Message:
    """Build a request for the subnet route that the kernel normally adds with an address."""
    route = put_route(address.network, protocol=_RTPROT_KERNEL, index=index)
    return route._replace(body=route.body + attribute(_RTA_PREFSRC, address.ip))


def _has_basics(netlink: RouteSocket, wanted: ContainerInterface, index: int) -> bool:
    """Return whether ``lo`` is up and the permanent neighbour entries exist."""
    loopback = netlink.link("lo")
    if loopback is not None and not loopback.up:
        return False
    return not missing_neighbours(netlink, wanted, index)


def missing_neighbours(
    netlink: RouteSocket, wanted: ContainerInterface, index: int
) -> set[IPAddress]:
    """Return the permanent neighbours that a container's link lacks."""
    hops = wanted.permanent_neighbours
    entries = netlink.neighbours() if hops else []
    return {hop for hop in hops if (index, NUD_PERMANENT, wanted.gateway_mac, hop) not in entries}
