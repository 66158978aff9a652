"""Limits the size of a task's log, unless its service or its engine does.

Only the drivers that write unlimited files get options, because the others reject them. Neither
engine's API shows its default options, so they are read from its configuration.

Source: moby ``daemon/logs.go``, ``daemon/logger/jsonfilelog``; containers.conf(5).
"""

from __future__ import annotations

import contextlib
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from swarm.docker import process

FILE_MB: Final = 50
FILES: Final = 5
TOTAL_MB: Final = FILE_MB * FILES
"""The most that a container's log takes by default."""

JSON_FILE: Final = "json-file"
_SIZE: Final = "max-size"
_COUNT: Final = "max-file"
_PODMAN_FILE_DRIVERS: Final = ("", "k8s-file", JSON_FILE)
_PODMAN_FILES: Final = (
    "usr/share/containers/containers.conf",
    "etc/containers/containers.conf",
    "etc/containers/containers.conf.d/*.conf",
)


@dataclass(frozen=True, slots=True)
class LogConfig:
    """A log driver and its options. An empty name stands for the engine's default driver."""

    driver: str = ""
    options: Mapping[str, str] = field(default_factory=dict)

    def to_json(self) -> dict[str, Any]:
        return {"Type": self.driver, "Config": dict(self.options)}


def limit_for_docker(wanted: LogConfig, default: LogConfig) -> LogConfig:
    """Return a service's log configuration with rotation, given the engine's ``default``.

    The engine's own limit is repeated, because it may have been set since the engine started.
    """
    if (wanted.driver or default.driver) != JSON_FILE or _SIZE in wanted.options:
        return wanted
    inherited = default.options if default.driver == JSON_FILE else {}
    limits = {key: inherited[key] for key in (_SIZE, _COUNT) if key in inherited}
    if _SIZE not in limits:
        limits = {_SIZE: f"{FILE_MB}m", _COUNT: str(FILES), **limits}
    return LogConfig(JSON_FILE, {**limits, **wanted.options})


def docker_options(proc: Path) -> dict[str, str]:
    """Return dockerd's ``log-opts``. Raises the errors of :func:`swarm.docker.process.setting`."""
    options: dict[str, str] = {}
    for entry in process.setting(proc, "log-opts", "log-opt"):
        if isinstance(entry, dict):
            options |= {key: str(value) for key, value in entry.items()}
        else:
            key, _, value = str(entry).partition("=")
            options[key] = value
    return options


def limit_for_podman(wanted: LogConfig, *, has_limit: bool) -> LogConfig:
    """Return a service's log configuration with a maximum size, at which Podman empties the file.

    Its default driver may be ``journald``, which ignores the size.
    """
    if has_limit or wanted.driver not in _PODMAN_FILE_DRIVERS:
        return wanted
    return LogConfig(wanted.driver, {_SIZE: f"{TOTAL_MB}m", **wanted.options})


def podman_has_limit(proc: Path) -> bool:
    """Return whether Podman sets ``log_size_max``, given its service's ``/proc`` directory.

    Raises OSError if that process has ended.
    """
    environment = dict(word.partition("=")[::2] for word in process.read_strings(proc / "environ"))
    root = proc / "root"
    files = [path for pattern in _PODMAN_FILES for path in sorted(root.glob(pattern))]
    if only := environment.get("CONTAINERS_CONF"):
        files = [root / only.lstrip("/")]
    if last := environment.get("CONTAINERS_CONF_OVERRIDE"):
        files.append(root / last.lstrip("/"))
    size = 0
    for path in files:
        with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
            size = int(tomllib.loads(path.read_text())["containers"]["log_size_max"])
    return size > 0
