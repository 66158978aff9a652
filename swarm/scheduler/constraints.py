"""Placement constraints such as ``node.role==worker`` or ``node.labels.disk!=ssd``.

They work as in ``docker service create --constraint``. Source: SwarmKit ``manager/constraint``.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from functools import lru_cache
from ipaddress import ip_address, ip_network
from typing import Final

from swarm.contract import FORMER_MANAGER_LABEL
from swarm.errors import InvalidArgumentError
from swarm.model import Node, Platform
from swarm.specs import parse_placement
from swarm.util.caching import bytes_cache
from swarm.util.ip import IPAddress

MAX_PREFERENCES: Final = 16
"""Maximum number of placement preferences per service. Ranking cost grows quadratically."""

_FORM: Final = re.compile(r"\s*(?P<key>[a-zA-Z0-9_.\-/]+)\s*(==|!=)\s*(\S(?:.*\S)?)\s*")
_DOCKER_KEY: Final = re.compile(r"[a-zA-Z_][a-zA-Z0-9\-_.]+")
_DOCKER_VALUE: Final = re.compile(r"[a-zA-Z0-9:\-_\s.*()?+\[\]\\^$|/]+", re.ASCII)
_KEYS: Final = frozenset(
    {"node.id", "node.hostname", "node.ip", "node.role", "node.platform.os", "node.platform.arch"}
)
_NODE_LABEL: Final = "node.labels."
_ENGINE_LABEL: Final = "engine.labels."
_ARCHITECTURES: Final = {"x86_64": "amd64", "aarch64": "arm64"}


@lru_cache(maxsize=1024)
def parse(text: str) -> tuple[str, bool, str]:
    """Return the key of a constraint, whether its operator is ``==``, and its value.

    Raises:
        InvalidArgumentError: it is malformed, or its key is unknown.
    """
    match = _FORM.fullmatch(text)
    if match is None:
        raise InvalidArgumentError(f"constraint {text!r} is not of the form key==value, key!=value")
    key, operator, value = match.groups()
    if not is_key(key):
        raise InvalidArgumentError(f"constraint {text!r} has the unknown key {key}")
    return key, operator == "==", value


def check_constraints(placement: bytes | None) -> None:
    """Raise InvalidArgumentError for a malformed placement constraint that Docker also rejects.

    Docker accepts unknown keys, but fewer characters than we do.
    """
    for text in parse_placement(placement).constraints:
        match = _FORM.fullmatch(text)
        if match and is_key(match["key"]):
            continue
        separator = "==" if "==" in text else "!="
        key, operator, value = text.partition(separator)
        if not operator:
            raise InvalidArgumentError("constraint expected one operator from ==, !=")
        if not _DOCKER_KEY.fullmatch(key.strip()):
            raise InvalidArgumentError(f"key '{key.strip():.256}' is invalid")
        if not _DOCKER_VALUE.fullmatch(value.strip()):
            raise InvalidArgumentError(f"value '{value.strip():.256}' is invalid")


def is_well_formed(placement: bytes | None) -> bool:
    """Return whether all placement constraints have a key, an operator and a value.

    Stored data: before 0.2, managers accepted malformed constraints.
    """
    return _is_well_formed(placement)  # the cache takes no keyword arguments


@bytes_cache(maxsize=1024)
def _is_well_formed(placement: bytes | None) -> bool:
    return all(map(_FORM.fullmatch, parse_placement(placement).constraints))


def is_key(text: str) -> bool:
    """Return whether ``text`` is a valid key for constraints and preferences, ignoring case."""
    return text.lower() in _KEYS or text.lower().startswith((_NODE_LABEL, _ENGINE_LABEL))


def satisfies(placement: bytes | None, node: Node) -> bool:
    """Return whether a node satisfies all placement constraints. Invalid ones never match."""
    conditions = _conditions(placement)
    return conditions is not None and all(condition.holds(node) for condition in conditions)


def spread_keys(placement: bytes | None) -> tuple[str, ...]:
    """Return the node attributes to spread tasks over, in order of priority.

    Unknown keys are skipped, as Docker's managers do.
    """
    return tuple(filter(is_key, parse_placement(placement).spread))[:MAX_PREFERENCES]


def check_preferences(placement: bytes | None) -> None:
    """Raise InvalidArgumentError if a placement has too many preferences."""
    if len(parse_placement(placement).spread) > MAX_PREFERENCES:
        raise InvalidArgumentError(
            f"a service may have at most {MAX_PREFERENCES} placement preferences"
        )


def has_platform(placement: bytes | None, node: Node) -> bool:
    """Return whether a node's platform is among those that the task's image supports."""
    wanted = parse_placement(placement).platforms
    if not wanted:
        return True
    reported = node.description.platform if node.description else None
    actual = reported or Platform()
    for platform in wanted:
        if platform.os not in {"", actual.os}:
            continue
        if not platform.architecture or _architecture(platform) == _architecture(actual):
            return True
    return False


def _architecture(platform: Platform) -> str:
    """Return a platform's architecture in the form that images use, such as ``amd64``."""
    return _ARCHITECTURES.get(platform.architecture, platform.architecture)


@dataclass(slots=True)
class _Condition:
    """All placement constraints on one key, merged so that a node is tested in constant time."""

    key: str
    required: set[object] = field(default_factory=set)
    excluded: set[object] = field(default_factory=set)
    prefix_lengths: set[int] = field(default_factory=set)

    def add(self, value: str, *, equal: bool) -> None:
        values = self.required if equal else self.excluded
        if self.key == "node.ip":
            subnet = ip_network(value, strict=False)
            values.add(_prefix(subnet.network_address, subnet.prefixlen))
            self.prefix_lengths.add(subnet.prefixlen)
        else:
            values.add(value.lower())

    def holds(self, node: Node) -> bool:
        actual = self._values_of(node)
        return self.required <= actual and self.excluded.isdisjoint(actual)

    def _values_of(self, node: Node) -> set[object]:
        if self.key != "node.ip":
            return {value_of(node, self.key).lower()}
        try:
            address = ip_address(node.status.addr)
        except ValueError:  # the node has not connected yet
            return set()
        return {_prefix(address, length) for length in self.prefix_lengths}


def _prefix(address: IPAddress, length: int) -> tuple[int, str]:
    """Return an address's IP version, and its first ``length`` bits as a binary string."""
    return address.version, f"{address:b}"[:length]


@bytes_cache(maxsize=1024)
def _conditions(placement: bytes | None) -> tuple[_Condition, ...] | None:
    """Group placement constraints by key. Return None if any constraint is invalid."""
    conditions: dict[str, _Condition] = {}
    try:
        for spelling, equal, value in map(parse, parse_placement(placement).constraints):
            key = spelling.lower() if spelling.lower() in _KEYS else spelling
            conditions.setdefault(key, _Condition(key)).add(value, equal=equal)
    except (InvalidArgumentError, ValueError):
        return None
    return tuple(conditions.values())


def value_of(node: Node, key: str) -> str:
    """Return a node's value for a constraint key such as ``node.labels.disk``.

    Only label names are case-sensitive.
    """
    description = node.description
    folded = key.lower()
    if folded.startswith(_NODE_LABEL):
        return node.spec.annotations.labels.get(key[len(_NODE_LABEL) :], "")
    if folded.startswith(_ENGINE_LABEL):
        engine = description.engine if description else None
        return engine.labels.get(key[len(_ENGINE_LABEL) :], "") if engine else ""
    platform = description.platform if description else None
    is_former_manager = FORMER_MANAGER_LABEL in node.spec.annotations.labels
    return {
        "node.id": node.id,
        "node.hostname": description.hostname if description else "",
        "node.ip": node.status.addr,
        "node.role": "manager" if is_former_manager else node.role.name.lower(),
        "node.platform.os": platform.os if platform else "",
        "node.platform.arch": platform.architecture if platform else "",
    }[folded]
