"""Tracks the owners of allocated subnets and IP addresses, and finds free ones."""

from __future__ import annotations

import copy
from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterable
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from itertools import chain, filterfalse
from typing import NamedTuple, TypeAlias

from manager.store.undo import UndoLog
from swarm.errors import InvalidArgumentError
from swarm.model import IPAMConfig
from swarm.util.ip import IPAddress, IPNetwork

Address: TypeAlias = IPAddress
Subnet: TypeAlias = IPNetwork

REST_NS = 60_000_000_000
"""Cooldown before a freed address is reused, in nanoseconds, unless no other one is free.

Other hosts' neighbour caches may still point to the old owner. An address in its cooldown is called
*resting*.
"""

IN_PROGRESS = "an allocation in progress"
"""Placeholder owner of an address that a transaction has reserved but not yet written."""


@lru_cache(maxsize=65536)
def parse_address(text: str) -> Address:
    """Parse an IP address with an optional prefix length, such as ``10.0.0.2/24``.

    Raises:
        InvalidArgumentError: the input is malformed.
    """
    bare, slash, length = text.partition("/")
    try:
        address = ip_address(bare)
    except ValueError as error:
        raise InvalidArgumentError(f"{text!r} is not an IP address") from error
    if getattr(address, "scope_id", None) is not None:
        raise InvalidArgumentError(f"{text!r} carries a scope; give the address without it")
    if slash:
        is_number = length.isascii() and length.isdigit() and len(length) < 10
        if not is_number or int(length) > address.max_prefixlen:
            raise InvalidArgumentError(f"{text!r} is not an IP address with a prefix length")
    return address


@lru_cache(maxsize=4096)
def parse_subnet(text: str) -> Subnet:
    """Parse a subnet in CIDR notation, such as ``10.0.0.0/24``.

    Raises:
        InvalidArgumentError: malformed, or address bits are set after the prefix.
    """
    if "/" not in text:
        raise InvalidArgumentError(f"invalid CIDR address: {text}")
    try:
        return ip_network(text)
    except ValueError as error:
        raise InvalidArgumentError(f"invalid CIDR address: {text} ({error})") from error


def _round_up(number: int, multiple: int) -> int:
    return (number + multiple - 1) // multiple * multiple


class TakenSubnet(NamedTuple):
    """An allocated subnet and the ID of its network. Instances sort by their first address."""

    first: int
    last: int
    owner: str
    subnet: Subnet


class Subnets:
    """An index of the non-overlapping subnets allocated to all networks."""

    def __init__(self) -> None:
        self._taken: dict[int, list[TakenSubnet]] = {4: [], 6: []}
        # (pool, prefix length) -> address below which no such subnet is free. It may be too low, so
        # undoing a change does not need to restore it.
        self._search_from: dict[tuple[Subnet, int], int] = {}

    def __len__(self) -> int:
        return len(self._taken[4]) + len(self._taken[6])

    def copy(self) -> Subnets:
        subnets = Subnets()
        subnets._taken = {version: taken.copy() for version, taken in self._taken.items()}
        return subnets

    def overlap(self, subnet: Subnet, *, but: str = "") -> TakenSubnet | None:
        """Return an allocated subnet that overlaps ``subnet``, ignoring the network ``but``."""
        taken = self._taken[subnet.version]
        first = int(subnet.network_address)
        last = int(subnet.broadcast_address)
        start = max(bisect_left(taken, (first,)) - 1, 0)
        for other in taken[start:]:
            if other.first > last:
                break
            if other.last >= first and other.owner != but:
                return other
        return None

    def add(self, subnet: Subnet, owner: str) -> None:
        """Mark a free subnet as taken."""
        first = int(subnet.network_address)
        last = int(subnet.broadcast_address)
        insort(self._taken[subnet.version], TakenSubnet(first, last, owner, subnet))

    def remove(self, subnet: Subnet) -> None:
        """Mark a taken subnet as free."""
        taken = self._taken[subnet.version]
        first = int(subnet.network_address)
        del taken[bisect_left(taken, (first,))]
        for (pool, length), start in self._search_from.items():
            if pool.version == subnet.version:
                self._search_from[pool, length] = min(start, first)

    def lowest_free(self, pool: Subnet, length: int, *, start: int = 0) -> Subnet | None:
        """Return the lowest free subnet of the given size in ``pool``, or None if it is full.

        Args:
            pool: where to search.
            length: the prefix length, at least that of the pool.
            start: lowest address (integer) at which the subnet may begin.

        Source: libnetwork's default address pools since v27.0.
        """
        size = 1 << (pool.max_prefixlen - length)
        end = int(pool.broadcast_address) + 1
        taken = self._taken[pool.version]
        known = self._search_from.get((pool, length), 0) // size * size
        candidate = _round_up(max(int(pool.network_address), start, known), size)
        position = max(bisect_left(taken, (candidate,)) - 1, 0)
        while position < len(taken) and taken[position].first < candidate + size <= end:
            if taken[position].last >= candidate:
                candidate = _round_up(taken[position].last + 1, size)
            position += 1
        if not start:
            self._search_from[pool, length] = candidate
        if candidate + size > end:
            return None
        return type(pool)((candidate, length))


class AddressPool:
    """Allocates the addresses of one subnet of a network.

    Attributes:
        subnet: the subnet.
        low, high: first and last address (as integers) that are allocated automatically. They
            respect the configured range and exclude the network and broadcast addresses.
        size: number of addresses from ``low`` to ``high``.
        holders: the owner of each allocated address, keyed by the address as an integer.
        used: how many of ``holders`` are between ``low`` and ``high``.
        cursor: the last address that was allocated in order, or None.
    """

    def __init__(self, config: IPAMConfig) -> None:
        self.subnet = parse_subnet(config.subnet)
        self._first = first = int(self.subnet.network_address)
        self._last = last = int(self.subnet.broadcast_address)
        self.holders: dict[int, str] = {first: "the network address"}
        if self.subnet.version == 4:
            self.holders[last] = "the broadcast address"
        for name, text in config.reserved.items():
            self.holders.setdefault(int(parse_address(text)), f"the reservation {name}")
        if config.gateway:
            self.holders.setdefault(int(parse_address(config.gateway)), "the gateway")
        self._reserved = len(self.holders)
        self.low = first + 1
        self.high = last - 1 if self.subnet.version == 4 else last
        if config.range:
            part = parse_subnet(config.range)
            self.low = max(self.low, int(part.network_address))
            self.high = min(self.high, int(part.broadcast_address))
        self.size = max(self.high - self.low + 1, 0)
        self.used = sum(self._in_range(number) for number in self.holders)
        self.cursor: int | None = None
        self._resting: list[tuple[int, int]] = []  # (freed at, address), sorted; free and in range
        self._freed_at: dict[int, int] = {}  # address -> time at which it was freed

    def __contains__(self, address: Address) -> bool:
        return address in self.subnet

    def copy(self) -> AddressPool:
        pool = copy.copy(self)
        pool.holders = self.holders.copy()
        pool._resting = self._resting.copy()  # noqa: SLF001
        pool._freed_at = self._freed_at.copy()  # noqa: SLF001
        return pool

    def covers(self, version: int, number: int) -> bool:
        """Return whether the address, as an integer, is in the subnet."""
        return version == self.subnet.version and self._first <= number <= self._last

    def _in_range(self, number: int) -> bool:
        return self.low <= number <= self.high

    @property
    def in_use(self) -> bool:
        """Whether any address is allocated, apart from reserved ones such as the gateway."""
        return len(self.holders) > self._reserved

    @property
    def resting(self) -> tuple[tuple[int, int], ...]:
        """The recently freed addresses as (time freed, address) pairs, oldest first."""
        return tuple(self._resting)

    def address(self, number: int) -> Address:
        """Return an integer as an address of the subnet's family."""
        return IPv4Address(number) if self.subnet.version == 4 else IPv6Address(number)

    def text(self, number: int) -> str:
        """Return an integer address as text, with the prefix length."""
        return f"{self.address(number)}/{self.subnet.prefixlen}"

    def next_free(
        self, now: int, is_reserved: Callable[[int], bool] = lambda _: False
    ) -> int | None:
        """Return the next free address after the last allocated one, or None if there is none.

        Recently freed addresses are skipped. If no others are left, the one freed first is
        returned.

        Source: libnetwork's serial allocation (``com.docker.network.ipam.serial``), which has no
        cooldown.
        """
        free = self.size - self.used
        if free <= 0:
            return None
        rested_since = now - REST_NS
        rested = bisect_right(self._resting, rested_since, key=lambda entry: entry[0])
        start = self.low if self.cursor is None else self.cursor + 1
        if not self._in_range(start):
            start = self.low
        in_order = (
            number
            for number in chain(range(start, self.high + 1), range(self.low, start))
            if number not in self.holders
            and self._freed_at.get(number, rested_since) <= rested_since
        )
        resting = (self._resting[place][1] for place in range(rested, len(self._resting)))
        only_resting_left = free <= len(self._resting) - rested
        candidates = resting if only_resting_left else chain(in_order, resting)
        return next(filterfalse(is_reserved, candidates), None)

    def take(self, number: int, holder: str, undo: UndoLog, *, in_order: bool) -> None:
        """Assign an address to ``holder`` that is free or ``IN_PROGRESS``.

        With ``in_order``, sequential allocation continues after this address.
        """
        if self.holders.get(number) == IN_PROGRESS:
            undo.put(self.holders, number, holder)
            return
        if number in self._freed_at:
            self._end_rest(number, undo)
        self._hold(number, holder)
        undo.add(self._free, number)
        if in_order and self._in_range(number):
            undo.add(setattr, self, "cursor", self.cursor)
            self.cursor = number

    def release(self, number: int, now: int, undo: UndoLog) -> None:
        """Free an allocated address and start its cooldown."""
        undo.add(self._hold, number, self._free(number))
        if self._in_range(number):
            # Removing two for each one added keeps the list short.
            for freed_at, other in self._resting[:2]:
                if freed_at <= now - REST_NS:
                    self._end_rest(other, undo)
            self._rest(number, now)
            undo.add(self._end_rest, number)

    def restore(self, cursor: int | None, resting: Iterable[tuple[int, int]]) -> None:
        """Restore the allocation cursor and the recently freed addresses from a snapshot."""
        self.cursor = cursor
        for freed_at, number in resting:
            self._rest(number, freed_at)

    def _hold(self, number: int, holder: str) -> None:
        self.holders[number] = holder
        self.used += self._in_range(number)

    def _free(self, number: int) -> str:
        self.used -= self._in_range(number)
        return self.holders.pop(number)

    def _rest(self, number: int, freed_at: int) -> None:
        insort(self._resting, (freed_at, number))
        self._freed_at[number] = freed_at

    def _end_rest(self, number: int, undo: UndoLog | None = None) -> None:
        freed_at = self._freed_at.pop(number)
        del self._resting[bisect_left(self._resting, (freed_at, number))]
        if undo is not None:
            undo.add(self._rest, number, freed_at)
