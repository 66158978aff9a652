"""The settings with which dockerd will start next, from its command line and its file."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from swarm.docker.process import flag_values, without_flag
from swarmctl.migrate.launch import WouldNotStartError

_LISTS: Final = (
    "hosts",
    "authorization-plugins",
    "storage-opts",
    "log-opts",
    "default-address-pools",
)
"""Settings whose flags are in the singular."""


class Options:
    """dockerd's settings, each of which may be on the command line, in the file or in both."""

    def __init__(self, arguments: Sequence[str], settings: Mapping[str, Any]) -> None:
        self.arguments = list(arguments)
        self.settings = dict(settings)

    def values(self, key: str) -> list[str]:
        value = self.settings.get(key) or []
        in_file = value if isinstance(value, list) else [value]
        return [*flag_values(self.arguments, _flag(key)), *map(str, in_file)]

    def value(self, key: str) -> str:
        return next(reversed(self.values(key)), "")

    def put(self, key: str, value: str = "") -> None:
        """Replace a setting, or remove it if there is no value."""
        others = without_flag(self.arguments, _flag(key))
        if key in self.settings and others != self.arguments:
            raise WouldNotStartError(f"{key} is set both on the command line and in the file")
        self.settings.pop(key, None)
        self.arguments = [f"--{_flag(key)}={value}", *others] if value else others

    def switch(self, key: str) -> bool | None:
        """Return a Boolean setting, or None if it is not set."""
        return _last_switch(self.arguments, f"--{key}", self.settings.get(key))

    def feature(self, name: str) -> bool | None:
        """Return an entry of ``features``, or None if it is not set."""
        features = self.settings.get("features")
        in_file = features.get(name) if isinstance(features, dict) else None
        return _last_switch(list(flag_values(self.arguments, "feature")), name, in_file)


def _flag(key: str) -> str:
    return key.removesuffix("s") if key in _LISTS else key


def _last_switch(words: Sequence[str], name: str, in_file: object) -> bool | None:
    for word in reversed(words):
        key, has_value, value = word.partition("=")
        if key == name:
            return not has_value or value.lower() in {"1", "t", "true"}
    return None if in_file is None else bool(in_file)
