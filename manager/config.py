"""The configuration of a manager: ``manager.json`` in the state directory, written by the agent."""

from __future__ import annotations

import dataclasses
import ipaddress
import json
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Any, Final

from swarm.contract import MANAGER_CONFIG
from swarm.errors import HostError, InvalidArgumentError
from swarm.net.sockets import split_target
from swarm.util.durations import HOUR, SECOND
from swarm.util.ip import IPNetwork

MAX_FILE: Final = 64 * 1024
MAX_POOLS: Final = 64
MAX_JOIN_ADDRS: Final = 64

_RANGES: Final = {
    "subnet_size": (1, 29),  # a /29 has room for five containers
    "data_path_port": (1024, 49151),
    "cert_expiry_ns": (HOUR, 1 << 62),
    "heartbeat_ns": (SECOND, HOUR),
    "key_rotation_ns": (SECOND, 1 << 62),
    "task_history_limit": (-1, 1 << 31),
    "snapshot_interval": (1, 1 << 31),
    "max_snapshots": (0, 1 << 16),
}


class Mode(StrEnum):
    INIT = "init"
    JOIN = "join"
    RESTORE = "restore"


class Availability(StrEnum):
    ACTIVE = "active"
    PAUSE = "pause"
    DRAIN = "drain"


@dataclass(frozen=True, slots=True, kw_only=True)
class ManagerConfig:
    """A manager's configuration. Settings stored in the cluster apply only on the first start.

    Raises:
        InvalidArgumentError: a value is invalid.
    """

    mode: Mode = Mode.INIT
    """Whether the first start creates a cluster, joins one, or restores one from a backup."""
    listen_addr: str = "0.0.0.0:2377"
    """The ``host:port`` to listen on. Both 0.0.0.0 and [::] mean all IPv4 and IPv6 addresses."""
    advertise_addr: str = ""
    """``ip:port`` at which other nodes reach this manager."""
    join_addrs: tuple[str, ...] = ()
    """The ``host:port`` addresses of other managers.

    They are used to join, and to find members whose addresses have changed.
    """
    log: str = ""
    """Location of a new replicated log: ``etcd://HOST:PORT,.../PREFIX``, or empty for Raft."""
    log_cert: str = ""
    """Directory with the certificates for etcd. On later starts, they replace the stored ones."""
    force_new_cluster: bool = False
    """Whether to recover from a lost quorum by making this the only manager."""
    availability: Availability = Availability.ACTIVE
    """The initial scheduling availability of this node."""

    default_address_pools: tuple[str, ...] = ()
    """The CIDR ranges from which subnets are allocated. The default is 10.0.0.0/8."""
    host_routes: str = ""
    """This host's encoded routes. The initial ingress subnet is chosen to avoid them.

    See :mod:`swarm.settings.routes`.
    """
    subnet_size: int = 24
    """Prefix length of allocated IPv4 subnets."""
    data_path_port: int = 4789
    """The UDP port for VXLAN traffic."""
    cert_expiry_ns: int = 2160 * HOUR
    """Lifetime of node certificates, in nanoseconds."""
    heartbeat_ns: int = 5 * SECOND
    """Interval between a node's heartbeats, in nanoseconds."""
    key_rotation_ns: int = 12 * HOUR
    """Interval between rotations of the network keys, in nanoseconds."""
    task_history_limit: int = 5
    """Number of tasks kept as history per service slot, or -1 for no limit."""
    encrypt_networks: bool = False
    """Whether overlay networks, including the ingress network, are encrypted by default."""
    autolock: bool = False
    """Whether managers need the unlock key after a restart."""
    snapshot_interval: int = 10_000
    """Number of log entries between snapshots."""
    max_snapshots: int = 0
    """Number of old snapshots to keep."""

    @property
    def listen(self) -> tuple[str, int]:
        """Host (empty for all addresses) and port to listen on."""
        host, port = split_target(self.listen_addr)
        if host in {"0.0.0.0", "::"}:
            return "", port
        return host, port

    def __post_init__(self) -> None:
        for addr in (self.listen_addr, self.advertise_addr, *self.join_addrs):
            split_target(addr)
        for key, (low, high) in _RANGES.items():
            if not low <= getattr(self, key) <= high:
                raise InvalidArgumentError(
                    f"{key} must be from {low} to {high}, not {getattr(self, key)}"
                )
        try:
            host, _ = split_target(self.advertise_addr)
            unspecified = ipaddress.ip_address(host).is_unspecified
        except ValueError as error:
            raise InvalidArgumentError(
                f"advertise_addr must be an address and a port, not {self.advertise_addr!r}"
            ) from error
        if unspecified:
            raise InvalidArgumentError(
                f"nodes cannot connect to advertise_addr {self.advertise_addr}"
            )
        if len(self.join_addrs) > MAX_JOIN_ADDRS:
            raise InvalidArgumentError(f"join_addrs names more than {MAX_JOIN_ADDRS} managers")
        if self.mode is Mode.JOIN and not self.join_addrs:
            raise InvalidArgumentError("join_addrs must name a manager to join")
        self._check_pools()

    def _check_pools(self) -> None:
        if len(self.default_address_pools) > MAX_POOLS:
            raise InvalidArgumentError(f"there are more than {MAX_POOLS} default address pools")
        networks: list[IPNetwork] = []
        for pool in self.default_address_pools:
            try:
                network = ipaddress.ip_network(pool)
            except ValueError as error:
                raise InvalidArgumentError(
                    f"the default address pool {pool!r} is not a subnet: {error}"
                ) from error
            size = self.subnet_size if network.version == 4 else 64
            if network.prefixlen > size:
                raise InvalidArgumentError(
                    f"the default address pool {pool} is smaller than a /{size} subnet"
                )
            if any(network.overlaps(other) for other in networks):
                raise InvalidArgumentError(f"the default address pool {pool} overlaps another one")
            networks.append(network)

    @classmethod
    def load(cls, state_dir: Path) -> ManagerConfig:
        """Read ``manager.json``.

        Raises:
            HostError: it cannot be read.
            InvalidArgumentError: it is not valid.
        """
        path = state_dir / MANAGER_CONFIG
        try:
            with path.open("rb") as file:
                text = file.read(MAX_FILE + 1)
        except OSError as error:
            raise HostError(f"cannot read {path}: {error.strerror}") from error
        if len(text) > MAX_FILE:
            raise InvalidArgumentError(f"{path} is larger than {MAX_FILE} bytes")
        return cls.from_json(text)

    @classmethod
    def from_json(cls, text: str | bytes) -> ManagerConfig:
        """Parse and validate a manager configuration in JSON.

        Raises:
            InvalidArgumentError: it is not a JSON object, has an unknown key, or a value is
                invalid.
        """
        try:
            content: Any = json.loads(text)
        except ValueError as error:
            raise InvalidArgumentError(f"the manager configuration is not JSON: {error}") from error
        if not isinstance(content, dict):
            raise InvalidArgumentError("the manager configuration is not a JSON object")
        defaults = {field.name: field.default for field in dataclasses.fields(cls)}
        if unknown := sorted(content.keys() - defaults.keys()):
            raise InvalidArgumentError(
                f"unknown key in the manager configuration: {', '.join(unknown)}"
            )
        return cls(**{key: _convert(key, defaults[key], value) for key, value in content.items()})


def _convert(key: str, default: Any, value: Any) -> Any:
    """Convert a JSON value to the type of the field's default."""
    if isinstance(default, StrEnum):
        try:
            return type(default)(value)
        except ValueError as error:
            choices = ", ".join(type(default))
            raise InvalidArgumentError(f"{key} must be one of {choices}, not {value!r}") from error
    if isinstance(default, tuple):
        if not isinstance(value, list) or not all(isinstance(item, str) for item in value):
            raise InvalidArgumentError(f"{key} must be a list of strings")
        return tuple(value)
    if type(value) is not type(default):  # not isinstance: in Python, True is an int
        raise InvalidArgumentError(f"{key} must be of type {type(default).__name__}, not {value!r}")
    return value
