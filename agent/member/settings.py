"""The options of ``swarm init`` and ``swarm join``."""

from __future__ import annotations

import ipaddress
from dataclasses import dataclass, field
from typing import Final

from swarm.errors import InvalidArgumentError
from swarm.identity.certs import Credentials
from swarm.model import NodeAvailability
from swarm.util.durations import HOUR

_DEFAULT_SUBNET_SIZE: Final = 24


@dataclass(frozen=True, slots=True, kw_only=True)
class AddressOptions:
    """A node's address options as the user entered them.

    An empty string selects the default. See :func:`agent.member.address.resolve`.
    """

    listen_addr: str = ""
    advertise_addr: str = ""
    data_path_addr: str = ""
    availability: NodeAvailability = NodeAvailability.ACTIVE


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinOptions(AddressOptions):
    """Options for joining a cluster."""

    remote_addrs: tuple[str, ...]
    token: str = field(repr=False)
    credentials: Credentials | None = field(default=None, repr=False)
    """The credentials of an existing worker, to rejoin as that node without a token."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreOptions(AddressOptions):
    """Options for restoring a cluster from a backup.

    ``log`` and ``log_cert`` are as in :class:`ClusterOptions`.
    """

    log: str = ""
    log_cert: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterOptions:
    """Options of a new cluster, with the names they have in ``manager.json``.

    For zero and empty values, the manager uses its defaults.
    """

    data_path_port: int = 0
    default_address_pools: tuple[str, ...] = ()
    subnet_size: int = 0
    cert_expiry_ns: int = 0
    heartbeat_ns: int = 0
    task_history_limit: int = 0
    autolock: bool = False
    snapshot_interval: int = 0
    max_snapshots: int = 0
    log: str = ""
    log_cert: str = ""

    def check(self) -> None:
        """Validate the options, and raise InvalidArgumentError in command-line terms.

        Call this before the manager process starts.
        """
        if self.data_path_port and not 1024 <= self.data_path_port <= 49151:
            raise InvalidArgumentError(
                f"Datapath port number is not in valid range (1024-49151) : {self.data_path_port}"
            )
        if self.subnet_size and not self.default_address_pools:
            raise InvalidArgumentError(
                "--default-addr-pool-mask-length needs a --default-addr-pool"
            )
        if self.subnet_size > 29:
            raise InvalidArgumentError(
                f"subnet size is out of range: {self.subnet_size}; use at most 29"
            )
        size = self.subnet_size or _DEFAULT_SUBNET_SIZE
        for pool in self.default_address_pools:
            try:
                network = ipaddress.ip_network(pool, strict=False)
            except ValueError as error:
                raise InvalidArgumentError(
                    f"default address pool {pool!r} is not a subnet: give one such as 10.20.0.0/16"
                ) from error
            if network.version == 4 and network.prefixlen > size:
                raise InvalidArgumentError(
                    f'invalid CIDR: "{pool}". Subnet size is too small for pool: {size}; '
                    "use a larger pool, or raise --default-addr-pool-mask-length"
                )
        if 0 < self.cert_expiry_ns < HOUR:
            raise InvalidArgumentError("node certificates must be valid for at least an hour")


@dataclass(frozen=True, slots=True, kw_only=True)
class InitOptions(AddressOptions):
    """Options for creating a cluster."""

    cluster: ClusterOptions
    force_new_cluster: bool = False
    has_availability: bool = False
    """Whether the user gave the availability. If not, a recovery keeps the node's."""
    spec: bytes = field(default=b"", repr=False)
    """Further settings: a serialized ``ClusterSpec``, in which zero values mean the default."""
