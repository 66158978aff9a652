"""Adds the agent's interfaces to firewalld's zone "trusted", so that it forwards their packets.

Reloading firewalld removes them from the zone. :mod:`agent.dataplane.watch.monitor` detects the
reload, and the agent adds them again.
"""

from __future__ import annotations

import contextlib
import functools
import shutil
import subprocess
from collections.abc import Iterator
from typing import Final

from agent.dataplane.names import OUTBOUND_PREFIX
from agent.dataplane.plan.objects import TrustedInterface
from swarm.contract import MESH_DEVICE
from swarm.errors import HostError
from swarm.linux.nftables import Nftables

INTERFACES: Final = (f"{OUTBOUND_PREFIX}+", MESH_DEVICE)
"""The agent's interfaces in firewalld's notation, where a trailing plus sign is a wildcard."""

_TABLE: Final = ("inet", "firewalld")
"""The table that firewalld documents as its own. Its contents differ between versions."""
_TIMEOUT: Final = 20.0


def is_used(nft: Nftables) -> bool:
    """Return whether firewalld filters this network namespace's packets, and can be asked.

    D-Bus alone would also reach the firewalld of a machine on which this host is only a namespace.
    """
    return nft.has_table(*_TABLE) and shutil.which("firewall-cmd") is not None


def observe(nft: Nftables) -> Iterator[TrustedInterface]:
    """Yield the agent's interfaces that firewalld trusts. Errors are left for :func:`change`."""
    if is_used(nft):
        with contextlib.suppress(HostError):
            trusted = _trusted(nft.fingerprint(*_TABLE))
            yield from (TrustedInterface(interface=name) for name in INTERFACES if name in trusted)


@functools.lru_cache(maxsize=1)
def _trusted(_fingerprint: int) -> frozenset[str]:
    """Ask firewalld for its trusted interfaces, once for each state of its rules, as it is slow."""
    return frozenset(_firewall_cmd("--list-interfaces").split())


def change(item: TrustedInterface, *, put: bool) -> None:
    """Add an interface to firewalld's trusted zone, or remove it.

    Raises:
        HostError: firewalld refused.
    """
    _trusted.cache_clear()
    verb = "add" if put else "remove"
    _firewall_cmd(f"--{verb}-interface={item.interface}")


def _firewall_cmd(option: str) -> str:
    """Run firewall-cmd for the trusted zone, and return its output. Raises HostError."""
    command = ["firewall-cmd", "--zone=trusted", option]
    try:
        result = subprocess.run(
            command, capture_output=True, text=True, check=False, timeout=_TIMEOUT
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise HostError(f"firewall-cmd cannot be run: {error}") from error
    if result.returncode:
        raise HostError(f"'{' '.join(command)}' failed: {result.stderr.strip()}")
    return result.stdout
