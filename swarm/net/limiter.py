"""Limits connections per address and subnet."""

from __future__ import annotations

import ipaddress
from collections import Counter
from collections.abc import Hashable
from dataclasses import dataclass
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

    @property
    def full(self) -> bool:
        return len(self._clients) >= self._limits.total

    def is_free(self, now: float, patience: float) -> bool:
        """Return whether a new client fits, or can evict one idle for over ``patience`` seconds."""
        if not self.full:
            return True
        active, _ = next(iter(self._clients.values()))
        return now - active > patience

    def enter(self, client: T, host: str, now: float = 0.0) -> T | None:
        """Assign a connection slot to a client. Return the client evicted to make room, if any."""
        keys = _keys(host)
        address, subnet = keys
        evicted = None
        if address is not None and self._counts[address] >= self._limits.address:
            evicted = self._longest_idle(address)
        elif subnet is not None and self._counts[subnet] >= self._limits.subnet:
            evicted = self._longest_idle(subnet)
        elif self.full:
            subnets = Counter(subnet for _, (_, subnet) in self._clients.values())
            busiest_subnet, _ = subnets.most_common(1)[0]
            evicted = self._longest_idle(busiest_subnet)
        if evicted is not None:
            self.leave(evicted)
        self._clients[client] = now, keys
        self._counts.update(keys)
        return evicted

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


def _keys(host: str) -> tuple[Hashable, Hashable]:
    """Return the counter keys for a client's address and subnet. Both are None for loopback."""
    address: IPAddress = ipaddress.ip_address(host.partition("%")[0])
    if address.is_loopback:
        return None, None
    subnet = int(address) >> (address.max_prefixlen - _SUBNET_BITS[address.version])
    return address, (address.version, subnet)
