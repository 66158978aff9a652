"""Container specs and states."""

from __future__ import annotations

import enum
import json
import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Final

from agent.linux.init_process import CONTAINER_ID
from swarm.errors import InvalidArgumentError
from swarm.util.files import from_json

MAX_SPEC: Final = 512 * 1024
"""Maximum size of a container spec as JSON, in bytes.

The kernel does not accept much longer command lines anyway.
"""

MIN_MEMORY: Final = 6 << 20
"""Smallest memory limit in bytes, as in Docker. With less, no command could start."""

_NAME: Final = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]{0,127}")
_HOSTNAME: Final = re.compile(r"[a-zA-Z0-9]([a-zA-Z0-9.-]{0,61}[a-zA-Z0-9])?")
_WORD: Final = re.compile(r"[^\s\0]{1,255}")


class CommandError(InvalidArgumentError):
    """Raised when a command cannot be started. The caller should exit with ``exit_code``."""

    def __init__(self, text: str, exit_code: int) -> None:
        super().__init__(text)
        self.exit_code = exit_code


class State(enum.Enum):
    """A container's lifecycle state."""

    CREATED = "created"
    RUNNING = "running"
    EXITED = "exited"
    DEAD = "dead"
    """The container was killed because its monitor process died."""

    @property
    def over(self) -> bool:
        """Whether the command has exited or will never start."""
        return self in {State.EXITED, State.DEAD}


@dataclass(frozen=True, slots=True, kw_only=True)
class Mount:
    """A host file or directory mounted into a container or, without a source, an empty tmpfs."""

    source: str
    target: str
    read_only: bool = False
    size: int = 0
    """Size of a tmpfs in bytes, or 0 for half of the host's memory."""
    mode: int = 0
    """Permissions of a tmpfs, or 0 for the same as ``/tmp``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """A container's resource limits, where 0 means unlimited."""

    memory: int = 0
    """The memory limit, in bytes."""
    nano_cpus: int = 0
    """The CPU limit, in billionths of a CPU."""
    pids: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class ContainerSpec:
    """The immutable settings with which a container was created."""

    id: str
    """The container's ID, as 64 hexadecimal digits."""
    name: str
    argv: tuple[str, ...]
    env: Mapping[str, str] = field(default_factory=dict)
    """Environment variables, which override the defaults for PATH, HOME, HOSTNAME and TERM."""
    cwd: str = "/"
    hostname: str = ""
    """The container's hostname, or empty for the first 12 digits of its ID."""
    tty: bool = False
    stdin_open: bool = False
    networks: tuple[str, ...] = ()
    """Names or IDs of the container's networks. The runtime only stores them for the caller."""
    labels: Mapping[str, str] = field(default_factory=dict)
    created_at: float
    """The creation time, in seconds since the epoch."""
    auto_remove: bool = False
    """Whether to remove the container after it has exited and ``on_exit`` has returned."""
    dns_search: tuple[str, ...] = ()
    user: str = ""
    """The user who runs the command, as ``NAME|UID[:GROUP|GID]``. Empty means root."""
    read_only: bool = False
    """Whether the root file system is read-only. ``/tmp`` and mounts are not affected."""
    mounts: tuple[Mount, ...] = ()
    limits: Limits = Limits()

    @property
    def effective_hostname(self) -> str:
        """The hostname inside the container, which defaults to its short ID."""
        return self.hostname or self.id[:12]


@dataclass(frozen=True, slots=True, kw_only=True)
class Container:
    """A snapshot of a container's state."""

    spec: ContainerSpec
    state: State
    pid: int = 0
    """The command's PID in the agent's namespace, or 0 if it is not running."""
    exit_code: int | None = None
    started_at: float | None = None
    finished_at: float | None = None
    message: str = ""
    """The reason why the command failed to start or was killed, if known."""
    netns_path: str = ""
    """The path of the container's network namespace, or empty once it has been released."""


def validate(spec: ContainerSpec) -> None:
    """Validate a container spec before the container is created.

    Raises:
        InvalidArgumentError: the spec is invalid.
    """
    if not CONTAINER_ID.fullmatch(spec.id):
        raise InvalidArgumentError("a container id must have 64 hex digits")
    if not _NAME.fullmatch(spec.name):
        raise InvalidArgumentError(
            f"invalid container name {spec.name!r}:"
            " letters, digits, '_', '.' and '-' only, at most 128"
        )
    if not _HOSTNAME.fullmatch(spec.effective_hostname):
        raise InvalidArgumentError(f"invalid host name {spec.hostname!r}")
    if not spec.argv or not spec.argv[0]:
        raise InvalidArgumentError("no command given")
    if not spec.cwd.startswith("/"):
        raise InvalidArgumentError(f"the working directory {spec.cwd!r} is not an absolute path")
    if any("\0" in text for text in (*spec.argv, spec.cwd, *spec.env.values())):
        raise InvalidArgumentError("a command line cannot contain a null character")
    for name in spec.env:
        if not name or "=" in name or "\0" in name:
            raise InvalidArgumentError(f"invalid environment variable {name!r}")
    for word in spec.dns_search:
        if not _WORD.fullmatch(word):
            raise InvalidArgumentError(f"{word!r} is not allowed in resolv.conf")
    if 0 < spec.limits.memory < MIN_MEMORY:
        raise InvalidArgumentError(f"the minimum memory limit is {MIN_MEMORY >> 20}m")
    for mount in spec.mounts:
        if not mount.target.startswith("/") or mount.target == "/" or "\0" in mount.target:
            raise InvalidArgumentError(f"invalid mount path {mount.target!r}: it must be absolute")
        if mount.source and not mount.source.startswith("/"):
            raise InvalidArgumentError(
                f"the source of a mount must be an absolute path, not {mount.source!r:.80}"
            )
    if len(encode_spec(spec)) > MAX_SPEC:
        raise InvalidArgumentError("command line and environment are too long")


def encode_spec(spec: ContainerSpec) -> str:
    """Return a spec as JSON."""
    return json.dumps(asdict(spec) | {"hostname": spec.effective_hostname})


def decode_spec(text: str) -> ContainerSpec:
    """Parse a container spec from JSON, ignoring keys that a later release has added.

    Raises:
        InvalidArgumentError: the text is not a valid spec.
    """
    try:
        spec = from_json(ContainerSpec, json.loads(text))
        validate(spec)
    except (ValueError, TypeError) as error:
        raise InvalidArgumentError(f"unreadable container spec: {error}") from error
    return spec
