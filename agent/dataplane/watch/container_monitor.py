"""Detects changes to the network configuration that the agent set up inside containers.

A socket in a container's network namespace would keep that alive after the container has ended. So
the sockets are in an empty namespace of their own, and receive the notifications of all namespaces
that have an id (nsid) there. Two sockets serve any number of containers.

Source: Linux ``net/core/net_namespace.c``, and ``do_one_broadcast`` in
``net/netlink/af_netlink.c``.
"""

from __future__ import annotations

import contextlib
import errno
import itertools
import os
import socket
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

import structlog

from agent.dataplane import names
from agent.dataplane.plan.objects import ContainerInterface
from agent.linux import rtnetlink, subscription
from agent.linux.netlink import (
    NETLINK_NETFILTER,
    NETLINK_ROUTE,
    Message,
    NetlinkError,
    NetlinkSocket,
    attribute,
    attributes,
    split,
    to_int,
)
from agent.linux.rtnetlink import DELADDR, DELNEIGH, DELROUTE, DELRULE, NEWADDR, NEWLINK, NEWRULE
from agent.linux.subscription import DELNSID
from swarm.errors import SwarmError
from swarm.linux.netns import in_new_netns, open_netns

Port = tuple[str, str]
"""Identifies a container's interface: the scope and the name of its other end."""

MAX_SKIPS: Final = 9
"""Maximum number of periodic comparisons in a row that a quiet router or container skips."""

_NEWNSID = 88
_GETNSID = 90
_NETNSA_NSID = 1
_NETNSA_FD = 3
_RTGENMSG: Final = bytes(4)
_NFTABLES = 10 << 8  # NFNL_SUBSYS_NFTABLES; the message types are in netfilter/nf_tables.h
_NEWTABLE = _NFTABLES
_NEWGEN = _NFTABLES | 15
_DELETIONS: Final = {_NFTABLES | kind for kind in (2, 5, 8, 11)}  # table, chain, rule, set
_ADDITIONS: Final = {_NFTABLES | kind for kind in (3, 6)}  # chain, rule
_ROUTE_FILTER: Final = (
    subscription.IGNORE_OWN,
    *subscription.accept(NEWLINK, NEWADDR, DELADDR, DELROUTE, DELNEIGH, DELNSID),
    *subscription.accept(NEWRULE, DELRULE),
    *subscription.OVERWRITES,
)

log = structlog.get_logger(component="agent.dataplane")


@dataclass(slots=True)
class ContainerChanges:
    """The container interfaces and nftables tables that other programs may have changed.

    Attributes:
        ports: interfaces to compare with their wanted state.
        tables: paths of the network namespaces in which one of our nftables tables was changed.
    """

    ports: set[Port] = field(default_factory=set)
    tables: set[str] = field(default_factory=set)


class ContainerMonitor:
    """Receives netlink notifications from the network namespaces of all containers.

    Raises:
        OSError: the process lacks a privilege.
    """

    def __init__(self) -> None:
        with in_new_netns(), contextlib.ExitStack() as stack:
            self._netlink = stack.enter_context(NetlinkSocket())
            groups = (*subscription.ROUTE_GROUPS, subscription.NSID_GROUP)
            self.sockets: list[socket.socket] = []
            self._is_listening = True
            try:
                for protocol, numbers, clauses in (
                    (NETLINK_ROUTE, groups, _ROUTE_FILTER),
                    (NETLINK_NETFILTER, (subscription.NFTABLES_GROUP,), ()),
                ):
                    sock = subscription.subscribe(protocol, numbers, clauses, peers=True)
                    self.sockets.append(stack.enter_context(sock))
            except OSError as error:  # The periodic check still finds changes.
                self._is_listening = False
                log.warning("containers.unwatched", reason=str(error), needs="CAP_NET_BROADCAST")
            self._closing = stack.pop_all()
        self._numbers = itertools.count()
        self._new: dict[Port, ContainerInterface] = {}
        self._nsids: dict[Port, int] = {}
        self._creating: set[int] = set()
        self._containers: dict[int, dict[Port, ContainerInterface]] = {}
        self._trusted: dict[Port, int] = {}
        """The interfaces that were found intact, and how many more comparisons each may skip."""

    def close(self) -> None:
        self._closing.close()

    def __contains__(self, port: Port) -> bool:
        return port in self._nsids or port in self._new

    def add(self, scope: str, interface: ContainerInterface) -> None:
        """Register an interface. Watching starts with the next call to :meth:`subscribe`."""
        self._new[scope, interface.ifname] = interface

    def remove(self, port: Port) -> None:
        self._new.pop(port, None)
        self._trusted.pop(port, None)
        nsid = self._nsids.pop(port, None)
        if nsid is not None:
            del self._containers[nsid][port]
            if not self._containers[nsid]:
                del self._containers[nsid]

    def trust(self, scope: str, interface: ContainerInterface) -> None:
        """Record that a comparison has found an interface intact."""
        port = scope, interface.ifname
        if self._is_listening and interface.is_managed and port in self._nsids:
            # The first pause varies, so that the containers' comparisons are spread evenly.
            skips = MAX_SKIPS if port in self._trusted else self._nsids[port] % (MAX_SKIPS + 1)
            self._trusted[port] = skips

    def suspect_all(self) -> None:
        """Let no interface skip its next comparison."""
        self._trusted.clear()

    def skip_comparison(self, port: Port) -> bool:
        """Return whether an interface's periodic comparison can be skipped, and count it if so.

        That is the case if it was intact at the last one, and has had no notification since.
        """
        if not self._trusted.get(port):
            return False
        self._trusted[port] -= 1
        return True

    def subscribe(self) -> None:
        """Start watching the added interfaces.

        Calling this after they are configured avoids notifications about our own changes.
        """
        nsids: dict[str, int] = {}
        for port, interface in tuple(self._new.items()):
            self.remove(port)
            with contextlib.suppress(SwarmError):  # the container has ended
                if interface.netns not in nsids:
                    nsids[interface.netns] = self._nsid(interface.netns)
                nsid = self._nsids[port] = nsids[interface.netns]
                self._containers.setdefault(nsid, {})[port] = interface

    def _nsid(self, path: str) -> int:
        """Return a namespace's nsid, assigning one if needed.

        The id lasts as long as the namespace.
        """
        netns = open_netns(path)
        number = next(self._numbers) % (1 << 31)
        try:
            body = _RTGENMSG + attribute(_NETNSA_FD, netns)
            try:
                self._netlink.request(Message(_NEWNSID, 0, body + attribute(_NETNSA_NSID, number)))
            except NetlinkError as error:
                if error.number != errno.EEXIST:
                    raise
                return _parse_nsid(self._netlink.get(Message(_GETNSID, 0, body)) or b"")
            return number
        finally:
            os.close(netns)

    def read(self) -> ContainerChanges:
        """Return the changes in containers since the last call."""
        changed: set[int] = set()
        with_tables: set[int] = set()
        for data, nsid in self._receive(NETLINK_ROUTE):
            if data is None:
                changed.update(self._containers)
                continue
            for kind, _, _, body in split(data):
                if nsid is None and kind == DELNSID:
                    for port in tuple(self._containers.get(_parse_nsid(body), ())):
                        self.remove(port)
                elif nsid is not None and nsid not in changed and self._matters(nsid, kind, body):
                    changed.add(nsid)
        for data, nsid in self._receive(NETLINK_NETFILTER):
            if data is None:
                with_tables.update(self._containers)
            elif nsid is not None and self._changes_table(nsid, data):
                with_tables.add(nsid)
        changes = ContainerChanges()
        for nsid in changed | with_tables:
            for port, interface in self._containers.get(nsid, {}).items():
                changes.ports.add(port)
                self._trusted.pop(port, None)
                if nsid in with_tables:
                    changes.tables.add(interface.netns)
        return changes

    def _receive(self, protocol: int) -> Iterator[tuple[bytes | None, int | None]]:
        for sock in self.sockets:
            if sock.proto == protocol:
                yield from subscription.receive(sock)

    def _changes_table(self, nsid: int, data: bytes) -> bool:
        """Return whether notifications report a change to one of our existing tables."""
        changed = False
        for kind, _, _, body in split(data):
            if kind == _NEWGEN:  # the end of a transaction
                self._creating.discard(nsid)
            elif names.TABLE.encode() in body:
                if kind == _NEWTABLE:
                    self._creating.add(nsid)
                changed |= kind in _DELETIONS or (kind in _ADDITIONS and nsid not in self._creating)
        return changed

    def _matters(self, nsid: int, kind: int, body: bytes) -> bool:
        interfaces = self._containers.get(nsid, {}).values()
        if not interfaces or kind == DELNSID:
            return False
        if kind == NEWRULE:  # It may precede the rules for replies.
            return any(interface.may_route and interface.reply_routes for interface in interfaces)
        if kind == DELNEIGH:  # the kernel also expires entries that it has learned
            ip = rtnetlink.parse_neighbour(body).ip
            return any(ip in interface.permanent_neighbours for interface in interfaces)
        if not all(interface.is_managed for interface in interfaces):
            if kind in {NEWLINK, NEWADDR}:
                return True  # The MAC of an assigned address may have changed.
            if not any(interface.is_managed for interface in interfaces):
                return kind == DELADDR
        if kind != NEWLINK:
            return kind != NEWADDR
        link = rtnetlink.parse_link(body)
        if link.index == rtnetlink.LOOPBACK and not link.up:
            return True
        for interface in interfaces:
            is_intact = link.up and link.mac == interface.mac and link.mtu == interface.mtu
            if link.name == interface.name and not is_intact:
                return True
        return False


def _parse_nsid(body: bytes) -> int:
    return to_int(attributes(body, len(_RTGENMSG)).get(_NETNSA_NSID))
