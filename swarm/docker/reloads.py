"""The settings that dockerd loses when it reloads its configuration, until it is restarted.

A reload copies the settings by reflection, which empties Go's ``netip`` values. It also takes some
settings from the file alone, even if they were given on the command line.

Source: moby ``daemon/reload.go``, and ``reloadConfig`` in ``cmd/dockerd/daemon.go``.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from ipaddress import ip_network
from pathlib import Path
from typing import Any, Final

from swarm.docker import process
from swarm.docker.address_pools import Pool, docker_pools
from swarm.errors import HostError
from swarm.util.disk import on_disk

_PING_SECONDS: Final = 10.0
_KEEPS_ADDRESSES: Final = (29, 3)
_RESET_FLAGS: Final = (
    "authorization-plugin",
    "feature",
    "max-concurrent-downloads",
    "max-concurrent-uploads",
    "max-download-attempts",
)


def release_of(text: str) -> tuple[int, ...]:
    """Parse a version of Docker, such as ``28.5.2+dfsg1``."""
    return tuple(map(int, re.findall(r"\d+", text)[:3]))


def lost_on_reload(info: Mapping[str, Any], proc: Path) -> list[str]:
    """Name what an engine loses in a reload, given its ``/info`` and its ``/proc`` directory.

    Raises:
        HostError, OSError: its configuration cannot be read.
    """
    release = release_of(info.get("ServerVersion") or "")
    lost = []
    if (28,) <= release < _KEEPS_ADDRESSES:
        lost.append("the address of host-gateway")
    if (29,) <= release < _KEEPS_ADDRESSES and process.setting(proc, "dns"):
        lost.append("its DNS servers")
    if release >= (27,) and info.get("DefaultAddressPools"):
        lost.append("the address pools in 'docker info'")
    argv = process.read_strings(proc / "cmdline")
    return lost + [f"--{flag}" for flag in _RESET_FLAGS if any(process.flag_values(argv, flag))]


def hides_pools(info: Mapping[str, Any]) -> bool:
    """Return whether a reload has emptied the pools in ``/info``. The engine still uses them."""
    return any("/" not in str(pool.get("Base")) for pool in info.get("DefaultAddressPools") or ())


async def engine_pools(info: Mapping[str, Any], socket_path: Path) -> tuple[Pool, ...]:
    """Return an engine's address pools, even after a reload. Raises HostError if they are lost."""

    def read() -> tuple[Pool, ...]:
        pid = process.answering_process(socket_path, _PING_SECONDS)
        return configured_pools(info, Path(f"/proc/{pid}"))

    try:
        return await on_disk(read) if hides_pools(info) else docker_pools(info)
    except (HostError, OSError, LookupError, TypeError, ValueError, AttributeError) as error:
        raise HostError(f"Docker's address pools are unknown ({error}): restart Docker") from error


def configured_pools(info: Mapping[str, Any], proc: Path) -> tuple[Pool, ...]:
    """Read dockerd's pools from its configuration. They must have the sizes that ``info`` shows."""
    pools = []
    for entry in process.setting(proc, "default-address-pools", "default-address-pool"):
        pairs = re.findall(r'(\w+)=([^,"]*)', entry) if isinstance(entry, str) else entry.items()
        values = {key.lower(): value for key, value in pairs}
        pools.append(Pool(ip_network(values["base"], strict=False), int(values["size"])))
    if [pool.size for pool in pools] != [pool["Size"] for pool in info["DefaultAddressPools"]]:
        raise HostError("its configuration has changed since it started")
    return tuple(pools)
