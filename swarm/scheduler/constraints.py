"""Placement constraints such as ``node.role==worker`` or ``node.labels.disk!=ssd``.

The same as for ``docker service create --constraint``.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Final

from swarm.api.docker.swarmkit import specs_pb2, types_pb2
from swarm.errors import InvalidArgumentError
from swarm.model import Node, Platform

MAX_PREFERENCES: Final = 16
"""Of one service. The cost of ranking a node grows with the square of their number."""

_FORM: Final = re.compile(r"\s*([a-zA-Z0-9_.\-/]+)\s*(==|!=)\s*(\S(?:.*\S)?)\s*")
_KEYS: Final = frozenset(
    {"node.id", "node.hostname", "node.role", "node.platform.os", "node.platform.arch"}
)
_NODE_LABEL: Final = "node.labels."
_ENGINE_LABEL: Final = "engine.labels."
_ARCHITECTURES: Final = {"x86_64": "amd64", "aarch64": "arm64"}


@lru_cache(maxsize=1024)
def parse(text: str) -> tuple[str, bool, str]:
    """Return key, whether the value must be equal, and value of a constraint.

    Raises:
        InvalidArgumentError: it is malformed, or its key is unknown.
    """
    found = _FORM.fullmatch(text)
    if found is None:
        raise InvalidArgumentError(f"constraint {text!r} is not of the form key==value, key!=value")
    key, operator, value = found.groups()
    if not is_key(key):
        raise InvalidArgumentError(f"constraint {text!r} has the unknown key {key}")
    return key, operator == "==", value


def is_key(text: str) -> bool:
    """Return whether constraints and preferences know this key."""
    return text in _KEYS or text.startswith((_NODE_LABEL, _ENGINE_LABEL))


def satisfies(placement: bytes | None, node: Node) -> bool:
    """Return whether a node satisfies the constraints of a placement; none satisfies an invalid one."""
    try:
        constraints = [parse(text) for text in _parsed(placement).constraints]
    except InvalidArgumentError:
        return False
    return all(_holds(node, *each) for each in constraints)


def spread_keys(placement: bytes | None) -> tuple[str, ...]:
    """Return the keys over whose values tasks are to be spread, the most important one first.

    Unknown keys are skipped, as Docker's managers do.
    """
    keys = (each.spread.spread_descriptor for each in _parsed(placement).preferences)
    return tuple(filter(is_key, keys))[:MAX_PREFERENCES]


def check_preferences(placement: bytes | None) -> None:
    """Raise InvalidArgumentError if a placement has too many preferences."""
    if len(_parsed(placement).preferences) > MAX_PREFERENCES:
        raise InvalidArgumentError(
            f"a service may have at most {MAX_PREFERENCES} placement preferences"
        )


def has_platform(placement: bytes | None, node: Node) -> bool:
    """Return whether a node has one of the platforms of a placement, which are those of the image."""
    wanted = _parsed(placement).platforms
    platform = (node.description.platform if node.description else None) or Platform()
    return not wanted or any(
        each.os in {"", platform.os}
        and (not each.architecture or _architecture(each) == _architecture(platform))
        for each in wanted
    )


@lru_cache(maxsize=1024)
def _parsed(placement: bytes | None) -> specs_pb2.Placement:
    return specs_pb2.Placement.FromString(placement or b"")


def _architecture(platform: Platform | types_pb2.Platform) -> str:
    """Return an architecture as images name it."""
    return _ARCHITECTURES.get(platform.architecture, platform.architecture)


def _holds(node: Node, key: str, equal: bool, value: str) -> bool:
    found = value_of(node, key)
    return (found.lower() == value.lower()) is equal


def value_of(node: Node, key: str) -> str:
    """Return what a node has for the key of a constraint, such as ``node.labels.disk``; empty if nothing."""
    description = node.description
    if key.startswith(_NODE_LABEL):
        return node.spec.annotations.labels.get(key.removeprefix(_NODE_LABEL), "")
    if key.startswith(_ENGINE_LABEL):
        engine = description.engine if description else None
        return engine.labels.get(key.removeprefix(_ENGINE_LABEL), "") if engine else ""
    platform = description.platform if description else None
    return {
        "node.id": node.id,
        "node.hostname": description.hostname if description else "",
        "node.role": node.role.name.lower(),
        "node.platform.os": platform.os if platform else "",
        "node.platform.arch": platform.architecture if platform else "",
    }[key]
