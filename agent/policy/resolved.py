"""Stores the DNS lookups of containers with outbound rules, in memory and in a journal.

Times are those of the monotonic clock, which the agent, its successors and :mod:`agent.keeper_main`
share.
"""

from __future__ import annotations

import contextlib
import os
from collections import OrderedDict
from collections.abc import Collection, Iterable, Iterator
from ipaddress import ip_address
from pathlib import Path
from typing import Final, NamedTuple

from swarm.errors import HostError
from swarm.settings.policy import matches_name
from swarm.util.files import replace_file
from swarm.util.ip import IPAddress

MAX_ALLOWED: Final = 4096
"""Maximum number of allowed (name, address) pairs per container.

The least recently resolved pair is evicted first.
"""
MAX_OTHERS: Final = 1024
"""Maximum number of (name, address) pairs per container that match no rule.

They are kept to label flows, and for rules that are added later.
"""
MAX_ALIASES: Final = 256
"""Maximum number of CNAME targets per container that count as aliases of allowed names."""


class Lookup(NamedTuple):
    interface: str
    name: str
    address: IPAddress
    until: float


class Resolved:
    """The DNS lookups of one container.

    Expired ones are kept, because their connections may still be open.

    Attributes:
        patterns: the names in its rules.
    """

    def __init__(self) -> None:
        self.patterns: frozenset[str] = frozenset()
        self.by_address: dict[IPAddress, dict[str, float]] = {}
        self._allowed: OrderedDict[tuple[str, IPAddress], None] = OrderedDict()
        self._others: OrderedDict[tuple[str, IPAddress], None] = OrderedDict()
        self._aliases: OrderedDict[tuple[str, str], float] = OrderedDict()

    def __len__(self) -> int:
        return len(self._allowed) + len(self._others)

    def __iter__(self) -> Iterator[tuple[str, IPAddress, float]]:
        for name, address in (*self._others, *self._allowed):
            yield name, address, self.by_address[address][name]

    def set_patterns(self, patterns: frozenset[str]) -> None:
        self.patterns = patterns
        lookups = list(self)
        self._allowed.clear()
        self._others.clear()
        for lookup in lookups:
            self.put(*lookup)

    def allows(self, name: str) -> bool:
        return any(matches_name(pattern, name) for pattern in self.patterns)

    def until(self, name: str, address: IPAddress) -> float:
        return self.by_address.get(address, {}).get(name, 0.0)

    def put(self, name: str, address: IPAddress, until: float) -> IPAddress | None:
        """Record a lookup. If that evicts an allowed lookup, return the evicted address."""
        names = self.by_address.setdefault(address, {})
        names[name] = max(until, names.get(name, until))
        is_allowed = self.allows(name)
        order = self._allowed if is_allowed else self._others
        limit = MAX_ALLOWED if is_allowed else MAX_OTHERS
        order[name, address] = None
        order.move_to_end((name, address))
        if len(order) <= limit:
            return None
        (name, address), _ = order.popitem(last=False)
        del self.by_address[address][name]
        if not self.by_address[address]:
            del self.by_address[address]
        return address if is_allowed else None

    def names(self, address: IPAddress, when: float) -> list[str]:
        """Return the names that resolved to ``address`` and had not expired at ``when``."""
        expiries = self.by_address.get(address, {})
        return sorted(name for name, until in expiries.items() if until > when)

    def deadlines(self, address: IPAddress) -> dict[str, float]:
        """Return the time until which each pattern allows ``address``, or 0 if it never has."""
        expiries = self.by_address.get(address, {})
        deadlines = {}
        for pattern in self.patterns:
            matching = [until for name, until in expiries.items() if matches_name(pattern, name)]
            deadlines[pattern] = max(matching, default=0)
        return deadlines

    def put_alias(self, target: str, name: str, until: float) -> None:
        self._aliases[target, name] = until
        self._aliases.move_to_end((target, name))
        if len(self._aliases) > MAX_ALIASES:
            self._aliases.popitem(last=False)

    def aliases(self, target: str, now: float) -> list[str]:
        """Return the allowed names that have an unexpired CNAME chain to ``target``."""
        entries = self._aliases.items()
        return [name for (alias, name), until in entries if alias == target and until > now]


class Journal:
    """A file of DNS lookups, one per line.

    The standby process and the next agent may both append to it.

    I/O errors are ignored, because packet filtering does not depend on the file. Flows then show
    addresses instead of names until the next lookup.

    Attributes:
        lines: the number of lines that this process has read or written.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._offset = self.lines = 0

    def read(self) -> list[Lookup]:
        """Return the DNS lookups that were appended to the journal since the last read."""
        try:
            size = self._path.stat().st_size
            if size == self._offset:
                return []
            with self._path.open("rb") as file:
                offset = self._offset if self._offset < size else 0
                start = file.seek(offset)
                data = file.read()
        except OSError:
            return []
        self._offset = start + data.rfind(b"\n") + 1
        lookups = []
        for line in data.split(b"\n")[:-1]:
            with contextlib.suppress(ValueError):
                interface, name, address, until = line.decode("ascii").split()
                lookups.append(Lookup(interface, name, ip_address(address), int(until)))
        self.lines += len(lookups)
        return lookups

    def append(self, lookups: Collection[Lookup]) -> None:
        data = _encode(lookups)
        self.lines += len(lookups)
        with contextlib.suppress(OSError), open(self._path, "ab", 0, opener=_private) as file:
            file.write(data)
            if file.tell() == self._offset + len(data):
                self._offset += len(data)

    def replace(self, lookups: Collection[Lookup]) -> None:
        data = _encode(lookups)
        self.lines = len(lookups)
        with contextlib.suppress(HostError):
            replace_file(self._path, data)
            self._offset = len(data)


def _encode(lookups: Iterable[Lookup]) -> bytes:
    return "".join(
        f"{interface} {name} {address} {int(until)}\n"
        for interface, name, address, until in lookups
    ).encode()


def _private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)
