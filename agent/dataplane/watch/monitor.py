"""Detects changes to the data plane's kernel objects and to the host's configuration.

The kernel sends notifications about links, addresses, routes, rules, neighbours, forwarding, tc,
nftables and IPsec. Most are about our own changes. An nftables transaction names the thread that
made it, and some other notifications name the socket. The rest are reduced to their *subject*, an
address or an interface name, and count only if that is still wanted.
:mod:`~agent.dataplane.watch.container_monitor` and :mod:`~agent.dataplane.watch.sysctl_monitor`
watch the inside of containers and the sysctls.

Source: rtnetlink(7); Linux ``include/uapi/linux/{netconf,xfrm}.h``, ``netfilter/nf_tables.h``.
"""

from __future__ import annotations

import contextlib
import enum
import errno
import os
import re
import select
import socket
import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from ipaddress import ip_network
from pathlib import Path
from typing import Final

from agent.dataplane import names
from agent.dataplane.drivers import xfrm
from agent.dataplane.names import HOST_SCOPE
from agent.dataplane.plan.objects import (
    ContainerInterface,
    KernelObject,
    Operation,
    Put,
    Sysctl,
    VethPort,
)
from agent.dataplane.watch.container_monitor import MAX_SKIPS, ContainerMonitor
from agent.dataplane.watch.sysctl_monitor import SysctlMonitor
from agent.fastpath import uplink_name
from agent.linux import rtnetlink
from agent.linux.descriptors import lifted_if_plenty
from agent.linux.netlink import (
    NETLINK_NETFILTER,
    NETLINK_ROUTE,
    NETLINK_XFRM,
    NLM_F_REPLACE,
    attributes,
    split,
    to_int,
    to_text,
)
from agent.linux.rtnetlink import (
    DELADDR,
    DELLINK,
    DELNEIGH,
    DELROUTE,
    DELRULE,
    NEWADDR,
    NEWLINK,
    NEWNEIGH,
    NEWROUTE,
)
from agent.linux.subscription import (
    DELQDISC,
    DELTFILTER,
    IGNORE_OWN,
    NETCONF_GROUPS,
    NEWNETCONF,
    NEWQDISC,
    NEWTFILTER,
    NFTABLES_GROUP,
    OVERWRITES,
    ROUTE_GROUPS,
    TC_GROUP,
    Clause,
    Field,
    accept,
    receive,
    subscribe,
)
from swarm.contract import MESH_DEVICE
from swarm.errors import NotFoundError
from swarm.linux.netns import in_netns, own_netns
from swarm.reports.mesh import MESH_ADDRESSES
from swarm.reports.overlaps import GATEWAY_BRIDGE
from swarm.util.ip import IPAddress

THREAD_NAME: Final = "swarm-dataplane"

_NEWGEN = 10 << 8 | 15
_GEN_PROC_NAME = 3
_IFLA_EVENT = 44
_IFLA_EVENT_FEATURES = 2
_INGRESS_PARENT: Final = 0xFFFF_FFF1  # TC_H_INGRESS
_XFRM_NEWPOLICY = 0x13
_XFRM_UPDSA = 0x1A

_GROUPS: Final = {
    NETLINK_ROUTE: (*ROUTE_GROUPS, *NETCONF_GROUPS, TC_GROUP),
    NETLINK_NETFILTER: (NFTABLES_GROUP,),
    NETLINK_XFRM: (3, 4),  # XFRMNLGRP_SA, _POLICY
}
_CHANGES: Final = (
    IGNORE_OWN,
    *accept(
        NEWLINK, DELLINK, DELADDR, DELROUTE, DELNEIGH, DELRULE, NEWNETCONF, DELQDISC, DELTFILTER
    ),
    *OVERWRITES,
)
_PROC_NAME_OFFSET: Final = 40
"""Position of the thread's name in a NEWGEN message, after the generation and the thread's ID."""
_HAS_OWN_NAME: Final = [
    Field(_PROC_NAME_OFFSET + 4 * index, "I", word)
    for index, word in enumerate(struct.unpack("=4I", THREAD_NAME.encode().ljust(16, b"\0")))
]
_ADDITIONS: Final = (NEWADDR, NEWROUTE, NEWQDISC, NEWTFILTER)
"""Kinds of notifications about new objects in a router, which the next periodic check examines."""
_ROUTER_FILTERS: Final = {
    NETLINK_ROUTE: (*_CHANGES, *accept(*_ADDITIONS)),
    NETLINK_NETFILTER: (Clause(accept=False, fields=_HAS_OWN_NAME), *accept(_NEWGEN)),
}
_HOST_FILTERS: Final = {
    NETLINK_ROUTE: (*_CHANGES, *accept(NEWADDR, NEWROUTE, NEWQDISC)),
    NETLINK_NETFILTER: (),  # Unfiltered: only its name shows whether a table is ours.
}
_IPSEC_FILTERS: Final = {
    **_ROUTER_FILTERS,
    NETLINK_XFRM: (
        IGNORE_OWN,
        *accept(xfrm.DELSA, xfrm.FLUSHSA, _XFRM_UPDSA),
        *accept(_XFRM_NEWPOLICY, xfrm.DELPOLICY, xfrm.FLUSHPOLICY, xfrm.UPDPOLICY),
    ),
}
_CONTAINER_LINK: Final = re.compile(r"veth.*|ov[0-9a-f]{12}")
"""The names of the engines' links to containers, and of ours until Docker moves them there."""
_ROUTINE_LINK: Final = re.compile(f"{GATEWAY_BRIDGE}|{uplink_name('[0-9a-z]{12}')}")
"""The names of links that change with each container or network, and only matter when down."""
_PROTOCOLS: Final = (
    names.ROUTE_PROTOCOL,
    names.MESH_PROTOCOL,
    names.RESERVATION_PROTOCOL,
    names.IPSEC_PROTOCOL,
)
_MESH_LINK_SUBNETS: Final = (ip_network("169.254.6.0/24"), ip_network("fe80::/80"))


class Topic(enum.Enum):
    """The category of a kernel notification that is not about one address or interface."""

    ANYTHING = enum.auto()
    """Any of the data plane's objects in the namespace may have changed."""
    FORWARDING = enum.auto()
    """The host's forwarding settings, or our rules in other firewalls, may have changed."""
    ENCRYPTION = enum.auto()
    CONFIGURATION = enum.auto()
    """The host's own links or routes may have changed."""
    TUNNELS = enum.auto()
    """The host's own VXLAN devices may have changed."""


Subject = Topic | IPAddress | str


@dataclass(slots=True)
class Notifications:
    """A summary of the kernel's change notifications for one namespace.

    Attributes:
        mtus: the latest MTU of our links that changed.
        links: the names of the links that are behind ``Topic.CONFIGURATION``.
        sysctls: whether a sysctl changed.
        filters: whether a qdisc or a tc filter was removed.
    """

    subjects: set[Subject] = field(default_factory=set)
    mtus: dict[str, int] = field(default_factory=dict)
    links: set[str] = field(default_factory=set)
    sysctls: bool = False
    filters: bool = False

    def changed(self, wanted_mtu: int) -> set[Subject]:
        """Return the subjects of all changes, including interfaces with the wrong MTU."""
        return self.subjects | {name for name, mtu in self.mtus.items() if mtu != wanted_mtu}


@dataclass(slots=True)
class _Subscription:
    """A netlink socket that receives the notifications of one namespace.

    ``pending`` collects the topics of an nftables transaction until its author is known.
    """

    scope: str
    protocol: int
    socket: socket.socket
    pending: set[Topic] = field(default_factory=set)


class Monitor:
    """Watches the host, the routers and the containers.

    Create and use it in the thread that changes the kernel.

    Attributes:
        namespaces: a descriptor of each watched router's namespace, which works even if its file is
            removed.

    Raises:
        OSError: the process lacks a privilege.
    """

    def __init__(self) -> None:
        claim_thread()
        self.containers = ContainerMonitor()
        self.sysctls = SysctlMonitor(self._inside)
        self._host = own_netns()
        self.namespaces: dict[str, int] = {}
        self._trusted: dict[str, int] = {}  # the number of skipped comparisons, by router
        self._poll = select.epoll()
        for sock in self.containers.sockets:
            self._poll.register(sock, select.EPOLLIN)
        self._subscriptions: dict[int, _Subscription] = {}
        self._scopes: dict[str, list[int]] = {}

    def fileno(self) -> int:
        """Return a descriptor that is readable while there are notifications."""
        return self._poll.fileno()

    def trust(self, router: str) -> None:
        """Record that a comparison with the kernel has found a router intact."""
        self._trusted[router] = 0

    def suspect(self, router: str) -> None:
        """Record that a router may differ from its wanted state."""
        self._trusted.pop(router, None)

    def skip_comparison(self, router: str) -> bool:
        """Return whether a router's periodic comparison can be skipped, and count it if so.

        That is the case if it was intact at the last one, and has had no notification since.
        """
        if self._trusted.get(router, MAX_SKIPS) >= MAX_SKIPS:
            return False
        unread = select.poll()
        for number in self._scopes[router]:
            unread.register(number, select.POLLIN)
        if unread.poll(0):
            return False
        self._trusted[router] += 1
        return True

    def _inside(self, scope: str) -> contextlib.AbstractContextManager[None]:
        if scope == HOST_SCOPE or scope.startswith("/"):
            return in_netns(self._host)
        if scope not in self.namespaces:
            raise NotFoundError(f"router {scope} does not exist")
        return in_netns(self.namespaces[scope])

    def watch(self, scope: str) -> None:
        """Subscribe to notifications from the calling thread's network namespace. Idempotent."""
        if scope in self._scopes:
            return
        numbers = self._scopes[scope] = []
        special = {HOST_SCOPE: _HOST_FILTERS, names.IPSEC_SCOPE: _IPSEC_FILTERS}
        filters = special.get(scope, _ROUTER_FILTERS)
        for protocol, clauses in filters.items():
            try:
                sock = subscribe(protocol, _GROUPS[protocol], clauses)
            except OSError as error:
                if error.errno == errno.EPROTONOSUPPORT:  # the kernel lacks this subsystem
                    continue
                self.unwatch(scope)
                raise
            numbers.append(sock.fileno())
            self._subscriptions[sock.fileno()] = _Subscription(scope, protocol, sock)
            self._poll.register(sock, select.EPOLLIN)
        if scope != HOST_SCOPE:
            netns = own_netns()
            self.namespaces[scope] = lifted_if_plenty(netns) or os.dup(netns)
            os.close(netns)

    def unwatch(self, scope: str) -> None:
        """Stop watching a namespace, and close the descriptors that would keep it alive."""
        self.suspect(scope)
        for number in self._scopes.pop(scope, ()):
            self._poll.unregister(number)
            self._subscriptions.pop(number).socket.close()
        if scope in self.namespaces:
            os.close(self.namespaces.pop(scope))
            self.sysctls.remove_scope(scope)

    def close(self) -> None:
        self.sysctls.close()
        for scope in tuple(self._scopes):
            self.unwatch(scope)
        self.containers.close()
        self._poll.close()
        os.close(self._host)

    def expect(self, scope: str, wanted: Iterable[KernelObject]) -> None:
        """Watch the sysctls and container interfaces in ``wanted``.

        This covers objects that a previous agent set up.
        """
        for item in wanted:
            if isinstance(item, Sysctl) and (scope, item.path) not in self.sysctls:
                self.sysctls.add(scope, item)
            if isinstance(item, ContainerInterface) and (scope, item.ifname) not in self.containers:
                self.containers.add(scope, item)

    def follow(self, scope: str, operations: Iterable[Operation]) -> None:
        """Update the watched sysctls and container interfaces after executing ``operations``."""
        for operation in operations:
            item = operation.object
            if not isinstance(operation, Put):
                if isinstance(item, VethPort | ContainerInterface):
                    self.containers.remove((scope, item.ifname))
            elif isinstance(item, Sysctl):
                self.sysctls.add(scope, item)
            elif isinstance(item, ContainerInterface):
                self.containers.add(scope, item)

    def read(self) -> dict[str, Notifications]:
        """Return the pending notifications of the host and the routers, by scope.

        Must be called in the host's namespace.
        """
        by_scope: dict[str, Notifications] = {}
        for number, _ in self._poll.poll(0):
            subscription = self._subscriptions.get(number)
            if subscription is None:
                continue
            notes = by_scope.setdefault(subscription.scope, Notifications())
            for data, _ in receive(subscription.socket):
                if data is None:
                    notes.subjects |= {Topic.ANYTHING, Topic.CONFIGURATION}
                else:
                    _decode(subscription, data, notes)
                if data is None or not _is_routine(subscription, data):
                    self.suspect(subscription.scope)
            self.sysctls.announced |= notes.sysctls
        return by_scope


def claim_thread() -> None:
    """Mark the calling thread's nftables transactions as our own, which need no check."""
    with contextlib.suppress(OSError):
        Path("/proc/thread-self/comm").write_text(THREAD_NAME, encoding="ascii")


def _is_routine(subscription: _Subscription, data: bytes) -> bool:
    """Return whether a notification needs no later comparison, whoever has caused it.

    Removing a remote endpoint causes notifications without a sender. If their subject is still
    wanted, it is repaired at once.
    """
    return subscription.protocol == NETLINK_ROUTE and all(
        kind == DELNEIGH for kind, _, _, _ in split(data)
    )


def _decode(subscription: _Subscription, data: bytes, notes: Notifications) -> None:
    on_host = subscription.scope == HOST_SCOPE
    if subscription.protocol == NETLINK_XFRM:
        notes.subjects.add(Topic.ENCRYPTION)
    elif subscription.protocol == NETLINK_ROUTE:
        for kind, flags, _, body in split(data):
            if not on_host and kind in _ADDITIONS and not _replaces_route(kind, flags):
                continue
            notes.sysctls |= kind == NEWNETCONF
            if kind in {NEWLINK, DELLINK}:
                _note_link(kind, body, notes, on_host=on_host)
            elif kind in {DELQDISC, DELTFILTER}:
                notes.filters = True
            elif kind == NEWQDISC:
                notes.filters |= to_int(body[12:16]) == _INGRESS_PARENT
            else:
                notes.subjects.update(_subjects(kind, flags, body, on_host=on_host))
    else:
        _decode_nftables(subscription, data, notes, on_host=on_host)


def _replaces_route(kind: int, flags: int) -> bool:
    return kind == NEWROUTE and bool(flags & NLM_F_REPLACE)


def _decode_nftables(
    subscription: _Subscription, data: bytes, notes: Notifications, *, on_host: bool
) -> None:
    kind, _, _, body = next(split(data))
    if kind == _NEWGEN:  # the end of a transaction
        if to_text(attributes(body, 4).get(_GEN_PROC_NAME)) != THREAD_NAME:
            notes.subjects |= subscription.pending if on_host else {Topic.ANYTHING}
        subscription.pending.clear()
    elif names.TABLE.encode() in data:  # the names of all our tables begin with it
        subscription.pending.add(Topic.ANYTHING)
    elif any(name in data for name in (b"FORWARD", b"DOCKER-ISOLATION", b"firewalld")):
        subscription.pending.add(Topic.FORWARDING)


def _note_link(kind: int, body: bytes, notes: Notifications, *, on_host: bool) -> None:
    if body[0] == rtnetlink.AF_BRIDGE:
        return
    if on_host and _CONTAINER_LINK.fullmatch(rtnetlink.link_name(body)):
        return  # Ignore the many notifications about engines' containers.
    link = rtnetlink.parse_link(body)
    changed = to_int(body[12:16])  # ifi_change; all bits are set for a new or deleted link
    went_down = not link.up and bool(changed & 1) and changed != 0xFFFFFFFF
    if on_host and link.kind == "vxlan":
        notes.subjects.add(Topic.TUNNELS)
    if link.name == (MESH_DEVICE if on_host else names.MESH_PEER):
        notes.subjects.add(Topic.ANYTHING)
    elif not on_host or link.group == names.DEVICE_GROUP:
        if went_down or kind == DELLINK or _has_new_offloads(link, body):
            notes.subjects.add(link.name)
        elif link.group == names.DEVICE_GROUP:
            notes.mtus[link.name] = link.mtu
    elif went_down or (link.up and not _ROUTINE_LINK.fullmatch(link.name)):
        notes.links.add(link.name)
        notes.subjects.add(Topic.CONFIGURATION)


def _has_new_offloads(link: rtnetlink.Link, body: bytes) -> bool:
    event = attributes(body, 16).get(_IFLA_EVENT) if link.kind == "vxlan" else None
    return to_int(event) == _IFLA_EVENT_FEATURES


def _subjects(kind: int, flags: int, body: bytes, *, on_host: bool) -> Iterator[Subject]:
    if body[0] not in {*rtnetlink.FAMILY.values(), rtnetlink.AF_BRIDGE}:
        return
    if kind in {NEWROUTE, DELROUTE}:
        route = rtnetlink.parse_route(body)
        if route.table == rtnetlink.RT_TABLE_LOCAL and route.target[0] in MESH_ADDRESSES.values():
            yield Topic.ANYTHING
        if _replaces_route(kind, flags):  # the replaced route is not reported
            ours = not on_host or route.target.network_address in _MESH_LINK_SUBNETS[0]
            yield Topic.ANYTHING if ours else route.target.network_address
        yield from _route_subjects(route, deleted=kind == DELROUTE)
    elif kind in {NEWADDR, DELADDR}:
        index, address = rtnetlink.parse_address(body)
        yield address.ip if on_host else _in_router(address.ip)
        if on_host and kind == DELADDR:
            yield _name(index)
    elif kind in {NEWNEIGH, DELNEIGH}:
        entry = rtnetlink.parse_neighbour(body)
        if body[0] == rtnetlink.AF_BRIDGE:
            yield entry.mac
        elif entry.ip is not None:
            yield entry.ip if on_host else _in_router(entry.ip)
    elif kind == DELRULE:
        if not on_host or rtnetlink.parse_rule(body).table == names.IPSEC_ROUTING_TABLE:
            yield Topic.ANYTHING
    else:
        values = attributes(body, 4)
        index = struct.unpack("=i", values.pop(rtnetlink.NETCONF_IFINDEX))[0]
        if on_host and index < 0 and values.keys() == {rtnetlink.NETCONF_FORWARDING}:
            is_on = any(values[rtnetlink.NETCONF_FORWARDING])
            yield Topic.FORWARDING if is_on else Topic.ANYTHING


def _route_subjects(route: rtnetlink.RouteEntry, *, deleted: bool) -> Iterator[Subject]:
    target = route.target
    if route.protocol in _PROTOCOLS:
        single = route.protocol == names.ROUTE_PROTOCOL and target.num_addresses == 1
        if deleted:
            yield target.network_address if single else Topic.ANYTHING
    elif route.kind == rtnetlink.RTN_UNICAST and target.num_addresses > 1:
        if not (target.is_link_local or target.is_multicast):
            yield Topic.CONFIGURATION
        elif deleted and target.network_address in _MESH_LINK_SUBNETS[0]:
            yield Topic.ANYTHING


def _in_router(ip: IPAddress) -> Subject:
    """Return the notification subject for an IP address in a router.

    The routing mesh's addresses are not tracked individually, so they map to ``Topic.ANYTHING``.
    """
    of_mesh = ip != names.ROUTER_LINK_LOCAL.ip and any(
        ip in subnet for subnet in _MESH_LINK_SUBNETS
    )
    return Topic.ANYTHING if of_mesh else ip


def _name(index: int) -> str:
    try:
        return socket.if_indextoname(index)
    except OSError:
        return ""  # The link is gone. Another notification reports that.
