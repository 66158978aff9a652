"""Parses the labels that give a service's tasks host devices or privileged mode.

A node reports what it offers in engine labels with the same keys. See ``docs/services/devices.md``.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from functools import lru_cache
from typing import Final, NamedTuple

from swarm.errors import InvalidArgumentError
from swarm.settings.label_values import parse_boolean

DEVICES: Final = "overswarm.devices"
PRIVILEGED: Final = "overswarm.privileged"

MAX_DEVICES: Final = 64
"""Maximum number of devices that one service can request."""

MAX_PATH: Final = 255

_PATH: Final = re.compile(r"(/(?!\.\.?(/|\Z))[^/,:\s\x00-\x1f]+)+")
_PERMISSIONS: Final = re.compile(r"(?=.{1,3}\Z)(?!.*(.).*\1)[rwm]+")
_ALL: Final = "rwm"


class Device(NamedTuple):
    """A device, or a directory of them, with its paths on the node and in the container."""

    source: str
    target: str
    permissions: str = _ALL

    def __str__(self) -> str:
        parts = [self.source]
        if self.target != self.source:
            parts.append(self.target)
        if self.permissions != _ALL:
            parts.append(self.permissions)
        return ":".join(parts)


class Access(NamedTuple):
    """The devices and privileges that a service's tasks require from their node."""

    devices: tuple[Device, ...] = ()
    privileged: bool = False

    def why_refused(self, devices: Collection[str], *, privileged: bool) -> str:
        """Explain why a node cannot grant this access, or return an empty string if it can.

        The arguments describe the node. The result has no subject, as in ``does not offer ...``.
        """
        if self.privileged and not privileged:
            return "does not allow privileged tasks: set allow-privileged in daemon.toml"
        for source, _, _ in self.devices:
            if source not in devices:
                return (
                    f"does not offer device {source}: connect it, and list it under allow-devices"
                    " in daemon.toml"
                )
        return ""


NONE: Final = Access()


def is_path(text: str) -> bool:
    """Return whether a string is an absolute path that is valid in the devices label."""
    return len(text) <= MAX_PATH and _PATH.fullmatch(text) is not None


def parse_devices(text: str) -> tuple[Device, ...]:
    """Parse ``SOURCE[:TARGET][:PERMISSIONS]`` entries, separated by commas or white space."""
    entries = text.replace(",", " ").split()
    if len(entries) > MAX_DEVICES:
        raise InvalidArgumentError(
            f"a service may have at most {MAX_DEVICES} devices: name their directory instead"
        )
    by_target: dict[str, Device] = {}
    for device in map(_device, entries):
        if by_target.setdefault(device.target, device) != device:
            raise InvalidArgumentError(f"two devices have the path {device.target} in the task")
    return tuple(sorted(by_target.values()))


def format_devices(devices: Iterable[Device]) -> str:
    return ",".join(map(str, devices))


def parse(labels: Mapping[str, str]) -> Access:
    """Return the devices and privileges that a service's labels request.

    Raises:
        InvalidArgumentError: a label is invalid.
    """
    if DEVICES not in labels and PRIVILEGED not in labels:
        return NONE
    return _parse(labels.get(DEVICES, ""), labels.get(PRIVILEGED, "false"))


def parse_lenient(labels: Mapping[str, str]) -> Access:
    """Parse a service's device labels, granting nothing if one of them is invalid."""
    try:
        return parse(labels)
    except InvalidArgumentError:
        return NONE


@lru_cache(maxsize=256)
def _parse(devices: str, privileged: str) -> Access:
    is_privileged = parse_boolean(PRIVILEGED, privileged)
    try:
        return Access(parse_devices(devices), is_privileged)
    except InvalidArgumentError as error:
        raise InvalidArgumentError(f"label {DEVICES}: {error}") from error


def _device(text: str) -> Device:
    source, *rest = text.split(":")
    permissions = rest.pop() if rest and _PERMISSIONS.fullmatch(rest[-1]) else _ALL
    source, *targets = (path.removesuffix("/") for path in (source, *rest))
    if (
        len(targets) > 1
        or not source.startswith("/dev/")
        or not all(map(is_path, (source, *targets)))
    ):
        raise InvalidArgumentError(
            f"{text!r:.80} is not a device such as /dev/fuse or /dev/ttyUSB0:/dev/stick:rw"
        )
    target = targets[0] if targets else source
    return Device(source, target, "".join(letter for letter in _ALL if letter in permissions))
