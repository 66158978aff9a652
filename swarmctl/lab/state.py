"""The hosts and paths of a lab, stored in ``/run/swarm-lab/NAME/lab.json``."""

from __future__ import annotations

import dataclasses
import fcntl
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from enum import StrEnum
from ipaddress import IPv4Network, IPv6Network
from pathlib import Path
from typing import Any, Final

from swarm.contract import DAEMON_SOCKET
from swarm.errors import InvalidArgumentError, NotFoundError
from swarm.linux.ipv6 import kernel_has_ipv6
from swarm.util.files import read_json, write_json

DEFAULT_NAME: Final = "lab"
SUBNET: Final = IPv4Network("192.0.2.0/24")  # TEST-NET-1, RFC 5737
SUBNET6: Final = IPv6Network("2001:db8::/64")  # documentation prefix, RFC 3849
PRIVATE_SUBNET: Final = IPv4Network("198.51.100.0/24")  # TEST-NET-2; behind every NAT router
GATEWAY: Final = 254
"""Host part of the gateway's address in each subnet."""

BRIDGE: Final = "lab0"
MAX_HOSTS: Final = 200

_NETNS = Path("/run/netns")
_RUN = Path("/run/swarm-lab")
_STATE = Path("/var/lib/swarm-lab")
_LAB_NAME = re.compile(r"[a-z][a-z0-9]{0,11}")
_HOST_NAME = re.compile(r"[a-z][a-z0-9]{0,7}")


class Nat(StrEnum):
    """The kind of NAT between a lab host and the other hosts."""

    NONE = "none"
    ONE_TO_ONE = "one-to-one"
    """Static NAT, as in a cloud. The public address leads to the host, but without hairpinning."""
    MASQUERADE = "masquerade"
    """Masquerading, as on a home router. Only replies reach the host."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Host:
    """A host of a lab.

    Attributes:
        role: ``manager``, ``worker``, or ``bare`` for a host without a daemon.
        number: host part of the addresses.
        pid: the daemon's process id, or 0.
        started: the daemon's start time in clock ticks since boot.
        nat: the router between the host and the bridge.
        ipv6_only: the host has no IPv4 address.
    """

    name: str
    role: str
    number: int
    pid: int = 0
    started: int = 0
    nat: Nat = Nat.NONE
    ipv6_only: bool = False

    @property
    def address(self) -> str:
        """The address at which other hosts reach this host."""
        return self.address6 if self.ipv6_only else str(SUBNET[self.number])

    @property
    def local_address(self) -> str:
        """The address on ``eth0``, which differs from :attr:`address` behind NAT."""
        return self.address if self.nat is Nat.NONE else str(PRIVATE_SUBNET[self.number])

    @property
    def address6(self) -> str:
        return str(SUBNET6[self.number])


class LabState:
    """The hosts of a lab, and the paths of their namespaces, sockets and files."""

    def __init__(self, name: str, *, mtu: int = 1500) -> None:
        if not _LAB_NAME.fullmatch(name):
            raise InvalidArgumentError(
                f"{name!r} is not a valid lab name: use up to 12 lower-case letters and digits,"
                " starting with a letter"
            )
        self.name = name
        self.hosts: dict[str, Host] = {}
        self.mtu = mtu

    @property
    def run_root(self) -> Path:
        return _RUN / self.name

    @property
    def state_root(self) -> Path:
        return _STATE / self.name

    @property
    def underlay_netns(self) -> Path:
        return _NETNS / f"{self.name}-underlay"

    def netns(self, host: str) -> Path:
        return _NETNS / f"{self.name}-{host}"

    def router_netns(self, host: str) -> Path:
        """Return the namespace of the NAT router in front of a host."""
        return _NETNS / f"{self.name}-{host}-nat"

    def uts(self, host: str) -> Path:
        return self.run_root / host / "uts"

    def run_dir(self, host: str) -> Path:
        return self.run_root / host / "run"

    def state_dir(self, host: str) -> Path:
        return self.state_root / host / "state"

    def config(self, host: str) -> Path:
        """Return the ``daemon.toml`` of a host, which need not exist."""
        return self.state_root / host / "daemon.toml"

    def log(self, host: str) -> Path:
        return self.state_root / host / "daemon.log"

    def socket(self, host: str) -> str:
        """Return the value of ``SWARM_HOST`` for a host."""
        return f"unix://{self.run_dir(host)}/{DAEMON_SOCKET}"

    def engine_socket(self, host: str) -> Path:
        """Return the socket path for a lab host's container engine, which need not exist."""
        return self.state_root / host / "docker.sock"  # engines have a /run of their own

    def podman_dir(self, host: str) -> Path:
        """Return the directory for a lab host's Podman configuration, images and volumes."""
        return self.state_root / host / "podman"

    def require(self, host: str) -> Host:
        """Return the named host, or raise NotFoundError if it does not exist."""
        entry = self.hosts.get(host)
        if entry is None:
            if not self.hosts:
                raise NotFoundError("there is no lab: create one with 'swarm lab up'")
            raise NotFoundError(f"no host {host!r} in the lab (hosts: {', '.join(self.hosts)})")
        return entry

    def next_number(self) -> int:
        """Return the lowest unused host number; raises InvalidArgumentError if there is none."""
        used = {host.number for host in self.hosts.values()}
        for number in range(1, MAX_HOSTS + 1):
            if number not in used:
                return number
        raise InvalidArgumentError(f"a lab can have at most {MAX_HOSTS} hosts")

    def save(self) -> None:
        self.run_root.mkdir(parents=True, exist_ok=True)
        # Omit default values, so that earlier releases can read a lab that uses no new feature.
        hosts = []
        for host in self.hosts.values():
            fields = dataclasses.asdict(host)
            if host.nat is Nat.NONE:
                del fields["nat"]
            hosts.append({key: value for key, value in fields.items() if value})
        write_json(self.run_root / "lab.json", {"mtu": self.mtu, "hosts": hosts})

    def describe(self) -> dict[str, Any]:
        """Return the output of ``swarm lab status --format json``."""
        hosts = [
            {
                "name": host.name,
                "netns": self.netns(host.name).name,
                "address": host.address,
                "address6": host.address6 if host.nat is Nat.NONE and kernel_has_ipv6() else "",
                "local_address": host.local_address,
                "nat": host.nat.value,
                "socket": self.socket(host.name) if host.role != "bare" else "",
                "state_dir": str(self.state_dir(host.name)) if host.role != "bare" else "",
                "role": host.role,
                "pid": host.pid,
            }
            for host in self.hosts.values()
        ]
        return {
            "name": self.name,
            "underlay": {
                "bridge": BRIDGE,
                "netns": self.underlay_netns.name,
                "subnet": str(SUBNET),
                "subnet6": str(SUBNET6),
                "mtu": self.mtu,
            },
            "hosts": hosts,
        }


def load(name: str) -> LabState:
    """Load a lab's state from disk. If the lab does not exist, the state has no hosts."""
    state = LabState(name)
    content = read_json(state.run_root / "lab.json")
    if content is not None:
        state.mtu = content["mtu"]
        for entry in content["hosts"]:
            entry["nat"] = Nat(entry.get("nat", Nat.NONE))
            state.hosts[entry["name"]] = Host(**entry)
    return state


def with_port(address: str, port: int) -> str:
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"


def check_host_name(name: str) -> None:
    if not _HOST_NAME.fullmatch(name) or name == "underlay":
        raise InvalidArgumentError(
            f"{name!r} is not a valid host name: use up to 8 lower-case letters and digits,"
            " starting with a letter"
        )


@contextmanager
def locked(name: str) -> Iterator[None]:
    """Hold a lab's file lock, which serialises changes between processes."""
    _RUN.mkdir(parents=True, exist_ok=True)
    descriptor = os.open(_RUN / f".{name}.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)
