"""Lets the restrictions of published ports follow them through an update that has no labels.

Labels name published numbers, but what they protect is the target port. Managers refuse a label for
a number that is not published, so the restriction of a removed port waits in a label such as
``overswarm.kept.clients.5433:5432/tcp`` until that port returns.

A port's *value* is that of the most specific label that names it, or ``DEFAULT`` if none does.
"""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from swarm.errors import InvalidArgumentError
from swarm.model import PortConfig
from swarm.settings import addressing, allowlists
from swarm.settings.allowlists import CLIENTS
from swarm.util.port_ranges import consecutive, show_ranges

KEPT: Final = "overswarm.kept"
DEFAULT: Final = "default"

MAX_KEPT_PORTS: Final = 1 << 18
"""Maximum number of removed ports in one family of labels."""

_RANGE: Final = "([0-9]{1,5})(?:-([0-9]{1,5}))?"
_NAMED_PORTS: Final = re.compile(rf"{_RANGE}(?::{_RANGE})?(?:/(tcp|udp|sctp))?")
_ALL_ADDRESSES: Final = (1 << 32) + (1 << 128)


class Port(NamedTuple):
    """A published port. ``number`` is the one by which labels name it."""

    number: int
    protocol: str
    target: int

    @classmethod
    def of(cls, config: PortConfig) -> Port:
        return cls(*addressing.port_key(config), config.target_port)


class PortLabels:
    """One family of a service's labels, ``overswarm.clients`` or ``overswarm.publish``.

    ``labels`` are the service's valid settings, and ``ports`` those that it publishes now.
    """

    def __init__(self, family: str, labels: Mapping[str, str], ports: Collection[Port]) -> None:
        self._family = family
        self._kept_prefix = f"{KEPT}.{family.rpartition('.')[2]}."
        self._general = {family: labels[family]} if family in labels else {}
        self._specific = _with_prefix(labels, f"{family}.")
        self._current = {port: self._value(self._specific, port) for port in ports}
        self._kept = _by_port(_with_prefix(labels, self._kept_prefix))
        if not ports:
            # The labels stay on a service without ports, where the user may set or narrow them.
            for port, kept in list((self._kept or _by_port(self._specific)).items()):
                value = self._value(self._specific, port)
                self._kept[port] = value if self._is_within(value, kept) else kept

    def restricted(self) -> list[Port]:
        """Return the present and former ports that have a restriction."""
        values = self._kept | self._current
        return [port for port, value in values.items() if self._size(value) < _ALL_ADDRESSES]

    def for_ports(self, ports: Collection[Port]) -> dict[str, str]:
        """Return the labels with which a new set of ports is as restricted as before."""
        if not self._specific and not self._kept:
            return self._general
        new = set(ports)
        known = self._kept | self._current
        absent = {port: value for port, value in known.items() if port not in new}
        by_target = defaultdict(list)
        by_number = defaultdict(list)
        for port in known:
            by_target[port.target, port.protocol].append(port)
            by_number[port.number, port.protocol].append(port)
        wanted = {}
        for port in ports:
            siblings = by_target[port.target, port.protocol]
            sources = self._predecessors(port, siblings, new)
            for source in sources:
                absent.pop(source, None)
            values = [known[source] for source in sources or by_number[port.number, port.protocol]]
            if not sources and ((own := self._value(self._specific, port)) != DEFAULT):
                values = [own]
            wanted[port] = min(values, key=self._size, default=DEFAULT)
        specific = self._specific_labels(wanted) if ports else self._specific
        return self._general | specific | self._kept_labels(absent)

    def _predecessors(self, port: Port, siblings: list[Port], new: set[Port]) -> list[Port]:
        """Choose among the known ports with the same target those that a port continues."""
        if port in self._current:
            return [port]
        removed = [other for other in siblings if other not in new]
        if port in self._kept:
            return [port, *(other for other in removed if other in self._current)]
        return removed or siblings

    def _specific_labels(self, wanted: Mapping[Port, str]) -> dict[str, str]:
        """Return labels that give each port its value, as the user wrote them where possible."""
        by_name: dict[tuple[int, str], str] = {}
        used = set()
        outdated = set()
        for port, value in wanted.items():
            # A port whose number the managers choose can have the name of another one.
            name = port.number, port.protocol
            by_name[name] = min(value, by_name.get(name, value), key=self._size)
            keys = self._keys(self._specific, port)
            used.update(keys)
            if self._value(self._specific, port) != value:
                outdated.update(keys)
        labels = {key: self._specific[key] for key in sorted(used - outdated)}
        # First ranges, then the single ports that a narrower range of the user's still overrides.
        for may_use_ranges in (self._family == CLIENTS, False):
            wrong = defaultdict(list)
            for name, value in by_name.items():
                if self._value(labels, Port(*name, 0)) != value:
                    wrong[value].append(name)
            for value, names in wrong.items():
                singles = [f"{number}/{protocol}" for number, protocol in names]
                for text in show_ranges(sorted(names)) if may_use_ranges else singles:
                    labels[f"{self._family}.{text}"] = value
        return labels

    def _kept_labels(self, absent: Mapping[Port, str]) -> dict[str, str]:
        groups = defaultdict(list)
        for port, value in sorted(absent.items()):
            if value != DEFAULT or self._general:
                groups[port.target - port.number, port.protocol, value].append(port.number)
        labels = {}
        for (offset, protocol, value), numbers in groups.items():
            for run in consecutive(numbers):
                ends = sorted({run[0], run[-1]})
                published = "-".join(map(str, ends))
                targets = "-".join(str(end + offset) for end in ends)
                labels[f"{self._kept_prefix}{published}:{targets}/{protocol}"] = value
        return labels

    def _keys(self, labels: Mapping[str, str], port: Port) -> list[str]:
        """Return the keys that name a port, the most specific one first."""
        exact = f"{self._family}.{port.number}"
        ranges = allowlists.enclosing_keys(labels, port.number, port.number, port.protocol)
        return [key for key in (f"{exact}/{port.protocol}", exact, *ranges) if key in labels]

    def _value(self, labels: Mapping[str, str], port: Port) -> str:
        return next((labels[key] for key in self._keys(labels, port)), DEFAULT)

    def _resolved(self, value: str) -> str:
        return self._general.get(self._family, allowlists.ANY) if value == DEFAULT else value

    def _is_within(self, value: str, other: str) -> bool:
        """Return whether a label's value admits only addresses that another value admits."""
        common = allowlists.intersection(value, self._resolved(other))
        return value != DEFAULT and self._size(common) == self._size(value)

    def _size(self, value: str) -> float:
        """Return the number of addresses that a value admits."""
        prefixes = allowlists.parse_lenient(self._resolved(value))
        return math.inf if prefixes is None else sum(prefix.num_addresses for prefix in prefixes)


def _with_prefix(labels: Mapping[str, str], prefix: str) -> dict[str, str]:
    return {key: value for key, value in labels.items() if key.startswith(prefix)}


def _by_port(labels: Mapping[str, str]) -> dict[Port, str]:
    values: dict[Port, str] = {}
    count = 0
    for key, value in labels.items():
        ports = _ports_in(key)
        count += len(ports)
        if count > MAX_KEPT_PORTS:
            raise InvalidArgumentError(
                f"the service's labels name more than {MAX_KEPT_PORTS} ports that it does not"
                f" publish: remove some, such as {key}"
            )
        values |= dict.fromkeys(ports, value)
    return values


def _ports_in(key: str) -> list[Port]:
    """Return the ports that a key names. By default, they use TCP and the same target number."""
    match = _NAMED_PORTS.fullmatch(key.rpartition(".")[2])
    if match is None:
        return []
    first, last, target, _, protocol = match.groups()
    offset = int(target or first) - int(first)
    numbers = range(int(first), int(last or first) + 1)
    return [Port(number, protocol or "tcp", number + offset) for number in numbers]
