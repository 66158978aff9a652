"""Notices when another program changes our objects, or the host's own configuration.

The kernel sends notifications about links, addresses, routes, rules, neighbours, forwarding, nftables and IPsec.
Most are about our own changes. An nftables transaction names the thread that made it. Other notifications are
reduced to their *subject*, an address or an interface name, and count only if that is still wanted.

Source: rtnetlink(7); Linux ``include/uapi/linux/{netconf,xfrm}.h``, ``netfilter/nf_tables.h``.
"""

from __future__ import annotations

import contextlib
import ctypes
import enum
import errno
import select
import socket
import struct
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from ipaddress import ip_network
from pathlib import Path
from typing import Final

from agent.dataplane import names, xfrm
from agent.linux import rtnetlink
from agent.linux.descriptors import lifted
from agent.linux.netlink import (
    DATAGRAM,
    NETLINK_NETFILTER,
    NETLINK_ROUTE,
    NETLINK_XFRM,
    attributes,
    split,
    to_int,
    to_text,
)
from swarm.ip import IPAddress

HOST: Final = ""
"""In place of a router's name: the host's network namespace."""

THREAD_NAME: Final = "swarm-dataplane"

_NEWLINK, _DELLINK, _NEWADDR, _DELADDR, _NEWROUTE, _DELROUTE = 16, 17, 20, 21, 24, 25
_DELNEIGH, _DELRULE, _NEWNETCONF = 29, 33, 80
_NEWGEN, _GEN_PROC_NAME = 10 << 8 | 15, 3
_NETCONF_IFINDEX, _NETCONF_FORWARDING, _NETCONF_PROXY = 1, 2, 5
_SO_ATTACH_FILTER, _SO_RCVBUFFORCE = 26, 33
_RECEIVE_BUFFER: Final = 1 << 20
_MAX_DATAGRAMS: Final = 10_000
"""Read from one socket at a time, so that a flood of notifications cannot block the worker."""

_GROUPS: Final = {
    # RTNLGRP_LINK and _NEIGH, and _IFADDR, _ROUTE, _RULE and _NETCONF of both IP versions
    NETLINK_ROUTE: (1, 3, 5, 7, 8, 9, 11, 19, 24, 25),
    NETLINK_NETFILTER: (7,),  # NFNLGRP_NFTABLES
    NETLINK_XFRM: (3, 4),  # XFRMNLGRP_SA, _POLICY
}
_REMOVALS: Final = (_NEWLINK, _DELLINK, _DELADDR, _DELROUTE, _DELNEIGH, _DELRULE, _NEWNETCONF)
_ROUTER_MESSAGES: Final = {NETLINK_ROUTE: _REMOVALS, NETLINK_NETFILTER: (_NEWGEN,)}
_HOST_MESSAGES: Final = {
    NETLINK_ROUTE: (*_REMOVALS, _NEWADDR, _NEWROUTE),
    NETLINK_NETFILTER: (),  # all: most tables are not ours, so their names matter
    NETLINK_XFRM: (xfrm.DELSA, xfrm.DELPOLICY, xfrm.FLUSHSA, xfrm.FLUSHPOLICY),
}
_MESH_ADDRESSES: Final = (ip_network("169.254.6.0/24"), ip_network("fe80::/80"))


class Topic(enum.Enum):
    """What a notification is about, if it has no single subject."""

    ANYTHING = enum.auto()
    """Any of our objects in the namespace."""
    FORWARDING = enum.auto()
    """The host's forwarding, and our rules in other firewalls."""
    ENCRYPTION = enum.auto()
    CONFIGURATION = enum.auto()
    """The host's own links and routes."""


Subject = Topic | IPAddress | str


@dataclass(slots=True)
class Notifications:
    """What happened in one namespace; ``mtus`` has the latest MTU of our links that changed."""

    subjects: set[Subject] = field(default_factory=set)
    mtus: dict[str, int] = field(default_factory=dict)


@dataclass(slots=True)
class _Subscription:
    """A socket; ``pending`` has the topics of an nftables transaction whose author is not known yet."""

    scope: str
    protocol: int
    socket: socket.socket
    pending: set[Topic] = field(default_factory=set)


class Monitor:
    """Notifications of the host and of the routers. Create and use it in the thread that changes the kernel."""

    def __init__(self) -> None:
        with contextlib.suppress(OSError):  # otherwise our own changes cause needless checks
            Path("/proc/thread-self/comm").write_text(THREAD_NAME, encoding="ascii")
        self._poll = select.epoll()
        self._subscriptions: dict[int, _Subscription] = {}
        self._scopes: dict[str, list[int]] = {}

    def fileno(self) -> int:
        """Return a descriptor that is readable while there are notifications."""
        return self._poll.fileno()

    def watch(self, scope: str) -> None:
        """Subscribe to the calling thread's network namespace, unless that is done already."""
        if scope in self._scopes:
            return
        numbers = self._scopes[scope] = []
        for protocol, kinds in (_HOST_MESSAGES if scope == HOST else _ROUTER_MESSAGES).items():
            try:
                sock = _subscribe(protocol, kinds)
            except OSError as error:
                if error.errno == errno.EPROTONOSUPPORT:  # so nobody can change it
                    continue
                self.unwatch(scope)
                raise
            numbers.append(sock.fileno())
            self._subscriptions[sock.fileno()] = _Subscription(scope, protocol, sock)
            self._poll.register(sock, select.EPOLLIN)

    def unwatch(self, scope: str) -> None:
        """Close a namespace's sockets, which keep it alive."""
        for number in self._scopes.pop(scope, ()):
            self._poll.unregister(number)
            self._subscriptions.pop(number).socket.close()

    def close(self) -> None:
        for scope in tuple(self._scopes):
            self.unwatch(scope)
        self._poll.close()

    def read(self) -> dict[str, Notifications]:
        """Return what has happened since the last call, by scope. Call it in the host's namespace."""
        found: dict[str, Notifications] = {}
        for number, _ in self._poll.poll(0):
            subscription = self._subscriptions[number]
            notes = found.setdefault(subscription.scope, Notifications())
            for _ in range(_MAX_DATAGRAMS):
                try:
                    data = subscription.socket.recv(DATAGRAM)
                except BlockingIOError:
                    break
                except OSError:  # ENOBUFS: notifications were lost
                    notes.subjects |= {Topic.ANYTHING, Topic.CONFIGURATION}
                else:
                    _decode(subscription, data, notes)
        return found


def _subscribe(protocol: int, kinds: Collection[int]) -> socket.socket:
    kind = socket.SOCK_RAW | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK
    with contextlib.ExitStack() as stack:
        sock = stack.enter_context(socket.socket(socket.AF_NETLINK, kind, protocol))
        with contextlib.suppress(PermissionError):
            sock.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _RECEIVE_BUFFER)
        if kinds:
            _accept_only(sock, kinds)
        sock.bind((0, sum(1 << (group - 1) for group in _GROUPS[protocol])))
        sock = lifted(sock)
        stack.pop_all()
    return sock


def _accept_only(sock: socket.socket, kinds: Collection[int]) -> None:
    """Have the kernel discard other message types: adding 1000 remote endpoints causes 3000 notifications."""
    load_type, jump_if_equal, accept = 0x28, 0x15, 0x06  # classic BPF
    program = [(load_type, 0, 0, 4)]
    program += [
        (jump_if_equal, len(kinds) - i, 0, socket.htons(each)) for i, each in enumerate(kinds)
    ]
    program += [(accept, 0, 0, 0), (accept, 0, 0, DATAGRAM)]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *each) for each in program))
    header = struct.pack("HP", len(program), ctypes.addressof(code))
    sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, header)


def _decode(subscription: _Subscription, data: bytes, notes: Notifications) -> None:
    on_host = subscription.scope == HOST
    if subscription.protocol == NETLINK_XFRM:
        notes.subjects.add(Topic.ENCRYPTION)
    elif subscription.protocol == NETLINK_ROUTE:
        for kind, _, _, body in split(data):
            if kind in {_NEWLINK, _DELLINK}:
                _note_link(kind, body, notes, on_host=on_host)
            else:
                notes.subjects.update(_subjects(kind, body, on_host=on_host))
    elif (message := next(split(data)))[0] == _NEWGEN:  # the end of a transaction
        if to_text(attributes(message[3], 4).get(_GEN_PROC_NAME)) != THREAD_NAME:
            notes.subjects |= subscription.pending if on_host else {Topic.ANYTHING}
        subscription.pending.clear()
    elif names.TABLE.encode() in data:  # the names of all our tables begin with it
        subscription.pending.add(Topic.ANYTHING)
    elif b"FORWARD" in data:  # the chains of iptables and firewalld
        subscription.pending.add(Topic.FORWARDING)


def _note_link(kind: int, body: bytes, notes: Notifications, *, on_host: bool) -> None:
    if body[0] == rtnetlink.AF_BRIDGE:
        return
    link = rtnetlink.parse_link(body)
    changed = to_int(body[12:16])  # ifi_change; all bits are set for a new or deleted link
    went_down = not link.up and bool(changed & 1) and changed != 0xFFFFFFFF
    if link.name == (names.MESH_DEVICE if on_host else names.MESH_PEER):
        notes.subjects.add(Topic.ANYTHING)
    elif not on_host or link.group == names.DEVICE_GROUP:
        if went_down or kind == _DELLINK:
            notes.subjects.add(link.name)
        elif link.group == names.DEVICE_GROUP:
            notes.mtus[link.name] = link.mtu
    elif (link.up or went_down) and not link.name.startswith("veth"):  # not an engine's container
        notes.subjects.add(Topic.CONFIGURATION)


def _subjects(kind: int, body: bytes, *, on_host: bool) -> Iterator[Subject]:
    if body[0] not in {*rtnetlink.FAMILY.values(), rtnetlink.AF_BRIDGE}:
        return
    if kind in {_NEWROUTE, _DELROUTE}:
        yield from _route_subjects(rtnetlink.parse_route(body), deleted=kind == _DELROUTE)
    elif kind in {_NEWADDR, _DELADDR}:
        index, address = rtnetlink.parse_address(body)
        yield address.ip if on_host else _in_router(address.ip)
        if on_host and kind == _DELADDR:
            yield _name(index)
    elif kind == _DELNEIGH:
        entry = rtnetlink.parse_neighbour(body)
        if body[0] == rtnetlink.AF_BRIDGE:
            yield entry.mac
        elif entry.ip is not None:
            yield entry.ip if on_host else _in_router(entry.ip)
    elif kind == _DELRULE:
        if not on_host or rtnetlink.parse_rule(body).table == names.MESH_ROUTING_TABLE:
            yield Topic.ANYTHING
    else:
        found = attributes(body, 4)
        index = struct.unpack("=i", found.pop(_NETCONF_IFINDEX))[0]
        if found in ({_NETCONF_FORWARDING: bytes(4)}, {_NETCONF_PROXY: bytes(4)}):  # switched off
            yield _name(index) if on_host and index > 0 else Topic.ANYTHING


def _route_subjects(route: rtnetlink.RouteEntry, *, deleted: bool) -> Iterator[Subject]:
    target = route.target
    if route.protocol in {names.ROUTE_PROTOCOL, names.MESH_PROTOCOL}:
        single = route.protocol == names.ROUTE_PROTOCOL and target.num_addresses == 1
        if deleted:
            yield target.network_address if single else Topic.ANYTHING
    elif route.kind == rtnetlink.RTN_UNICAST and target.num_addresses > 1:
        if not (target.is_link_local or target.is_multicast):
            yield Topic.CONFIGURATION
        elif deleted and target.network_address in _MESH_ADDRESSES[0]:
            yield Topic.ANYTHING


def _in_router(ip: IPAddress) -> Subject:
    """Return the subject of a router's address or neighbour; those of the routing mesh have none."""
    of_mesh = ip != names.ROUTER_LINK_LOCAL.ip and any(ip in each for each in _MESH_ADDRESSES)
    return Topic.ANYTHING if of_mesh else ip


def _name(index: int) -> str:
    try:
        return socket.if_indextoname(index)
    except OSError:
        return ""  # it is gone, which has its own notification
