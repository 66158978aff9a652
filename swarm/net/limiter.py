"""Limits connections per address and subnet."""

from __future__ import annotations

import ipaddress
from collections import Counter
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, Generic, TypeVar

from swarm.util.ip import IPAddress

_SUBNET_BITS: Final = {4: 24, 6: 48}
"""Prefix length by which clients are grouped into subnets, for each IP version.

A single attacker can easily control a whole subnet of this size.
"""


T = TypeVar("T", bound=Hashable)


@dataclass(frozen=True, slots=True, kw_only=True)
class ConnectionLimits:
    """The number of connection slots: in total, per address and per subnet."""

    total: int
    address: int
    subnet: int


class ConnectionLimiter(Generic[T]):
    """Limits connections per address and subnet, evicting idle clients to admit new ones.

    It evicts the client that has been idle longest: from the same address if that is over its
    limit, else from the same subnet, else from the subnet with the most connections. Local
    processes count only towards the total.
    """

    def __init__(self, limits: ConnectionLimits) -> None:
        self._limits = limits
        self._clients: dict[T, tuple[float, tuple[Hashable, Hashable]]] = {}
        """Each client's last activity time, address and subnet, least recently active first."""
        self._counts: Counter[Hashable] = Counter()
        """The number of connected clients per address and per subnet."""

    def __len__(self) -> int:
        return len(self._clients)

    def __iter__(self) -> Iterator[T]:
        return iter(self._clients)

    @property
    def full(self) -> bool:
        return len(self._clients) >= self._limits.total

    def is_free(self, now: float, patience: float) -> bool:
        """Return whether a new client fits, or can evict one idle for over ``patience`` seconds."""
        if not self.full:
            return True
        excess = len(self._clients) - self._limits.total
        active, _ = next(islice(self._clients.values(), excess, None))
        return now - active > patience

    def enter(self, client: T, host: str, now: float = 0.0) -> T | None:
        """Assign a connection slot to a client. Return the client evicted to make room, if any."""
        keys = _keys(host)
        evicted = self._displaced_by(keys, now)
        if evicted is not None:
            self.leave(evicted)
        self._clients[client] = now, keys
        self._counts.update(keys)
        return evicted

    def _displaced_by(self, keys: tuple[Hashable, Hashable], _now: float, /) -> T | None:
        address, subnet = keys
        if address is not None and self._counts[address] >= self._limits.address:
            return self._longest_idle(address)
        if subnet is not None and self._counts[subnet] >= self._limits.subnet:
            return self._longest_idle(subnet)
        if not self.full:
            return None
        subnets = Counter(subnet for _, (_, subnet) in self._clients.values())
        busiest_subnet, _ = subnets.most_common(1)[0]
        return self._longest_idle(busiest_subnet)

    def _longest_idle(self, key: Hashable) -> T:
        """Return the client of an address or subnet that has been idle longest."""
        return next(client for client, (_, keys) in self._clients.items() if key in keys)

    def touch(self, client: T, now: float = 0.0) -> None:
        """Update a client's last activity time, which makes it the last to be evicted."""
        slot = self._clients.pop(client, None)
        if slot is not None:
            _, keys = slot
            self._clients[client] = now, keys

    def leave(self, client: T) -> None:
        """Free the slot of a client, if it has one."""
        if client not in self._clients:
            return
        _, keys = self._clients.pop(client)
        for key in keys:
            self._counts[key] -= 1
            if not self._counts[key]:
                del self._counts[key]


class PatientLimiter(ConnectionLimiter[T]):
    """Lets one address use all slots, and evicts only a client that has had ``patience`` seconds.

    The caller must wait for :meth:`is_free`. Clients that it has accepted by then may exceed
    ``total``.
    """

    def __init__(self, total: int, patience: float) -> None:
        super().__init__(ConnectionLimits(total=total, address=total, subnet=total))
        self._patience = patience

    def _displaced_by(self, _keys: tuple[Hashable, Hashable], now: float, /) -> T | None:
        if not self.full:
            return None
        oldest, (active, _) = next(iter(self._clients.items()))
        return oldest if now - active > self._patience else None


@dataclass(slots=True)
class _Group:
    """A node in the tree of :class:`FairLimiter`, with the number of connections below it."""

    size: int = 0
    members: dict[Hashable, _Group] = field(default_factory=dict)

    def largest(self) -> tuple[Hashable, _Group]:
        return max(self.members.items(), key=lambda member: member[1].size)


class FairLimiter(Generic[T]):
    """Shares slots among connections that may be idle for long, and are costly to lose.

    Anyone may use all free slots. When none is left, a new connection only takes one from a group
    that has more than its own, so a busy client never displaces its own connections. Groups are
    nested: each connection has a path such as (subnet, address, port). All paths have one length.
    """

    def __init__(self, total: int) -> None:
        self._total = total
        self._root = _Group()
        self._paths: dict[T, tuple[Hashable, ...]] = {}
        self._by_path: dict[tuple[Hashable, ...], dict[T, None]] = {}
        """The connections with each path, least recently active first."""

    def __len__(self) -> int:
        return len(self._paths)

    @property
    def full(self) -> bool:
        return len(self._paths) >= self._total

    def displaced_by(self, path: Sequence[Hashable]) -> T | None:
        """Return the connection that must give its slot to a new one, or None to refuse that."""
        group = self._root
        for depth, key in enumerate(path):
            if not group.members:
                break
            own = group.members.get(key, _Group())
            _, largest = group.largest()
            if largest.size > own.size + 1:
                return self._longest_idle(path[:depth], group)
            group = own
        return None

    def _longest_idle(self, prefix: Sequence[Hashable], group: _Group) -> T:
        """Return the longest idle connection of the largest groups below ``prefix``."""
        path = list(prefix)
        while group.members:
            key, group = group.largest()
            path.append(key)
        return next(iter(self._by_path[tuple(path)]))

    def enter(self, connection: T, path: Sequence[Hashable]) -> None:
        """Assign a free slot to a connection."""
        keys = self._paths[connection] = tuple(path)
        self._by_path.setdefault(keys, {})[connection] = None
        group = self._root
        for key in keys:
            group = group.members.setdefault(key, _Group())
            group.size += 1

    def touch(self, connection: T) -> None:
        """Record activity, which makes a connection the last of its group to be displaced."""
        if connection in self._paths:
            siblings = self._by_path[self._paths[connection]]
            siblings[connection] = siblings.pop(connection)

    def leave(self, connection: T) -> None:
        """Free the slot of a connection, if it has one."""
        path = self._paths.pop(connection, None)
        if path is None:
            return
        del self._by_path[path][connection]
        if not self._by_path[path]:
            del self._by_path[path]
        group = self._root
        for key in path:
            member = group.members[key]
            member.size -= 1
            if not member.size:
                del group.members[key]
            group = member


def ipv6_groups(host: str) -> tuple[int, ...]:
    """Return the keys of an IPv6 client's site, link and address, for :class:`FairLimiter`."""
    address = int(ipaddress.IPv6Address(host.partition("%")[0]))
    return tuple(address >> (128 - bits) for bits in (_SUBNET_BITS[6], 64, 128))


def _keys(host: str) -> tuple[Hashable, Hashable]:
    """Return the counter keys for a client's address and subnet. Both are None for loopback."""
    address: IPAddress = ipaddress.ip_address(host.partition("%")[0])
    if address.is_loopback:
        return None, None
    subnet = int(address) >> (address.max_prefixlen - _SUBNET_BITS[address.version])
    return address, (address.version, subnet)
