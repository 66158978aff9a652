"""Adds the agent's interfaces to firewalld's zone "trusted", so that it forwards their packets.

Reloading firewalld removes them from the zone. :mod:`agent.dataplane.watch.monitor` detects the
reload, and the agent adds them again.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from agent.dataplane.names import MESH_DEVICE, OUTBOUND_PREFIX
from agent.dataplane.plan.objects import TrustedInterface
from swarm.errors import HostError
from swarm.linux.nftables import Listing, Nftables, NftablesError

INTERFACES: Final = (f"{OUTBOUND_PREFIX}+", MESH_DEVICE)
"""The agent's interfaces in firewalld's notation, where a trailing plus sign is a wildcard."""

ZONE_CHAINS: Final = ("filter_FORWARD_ZONES", "filter_FORWARD_POLICIES")
"""The chains in which firewalld 1.x and 2.x, respectively, select a forwarded packet's zone."""

_TRUSTED: Final = "filter_FWD_trusted"
_TIMEOUT: Final = 20.0


def is_used(nft: Nftables) -> bool:
    """Return whether firewalld filters the packets that this host forwards."""
    return bool(_zone_chain(nft))


def observe(nft: Nftables) -> Iterator[TrustedInterface]:
    """Yield those of the agent's interfaces that are in firewalld's trusted zone."""
    trusted = set()
    for item in _zone_chain(nft):
        match item.get("rule", {}).get("expr"):
            case [{"match": {"left": {"meta": {"key": "iifname"}}, "right": str(name)}}, verdict]:
                if {"target": _TRUSTED} in verdict.values():
                    trusted.add(name)
    for interface in INTERFACES:
        if interface.replace("+", "*") in trusted:
            yield TrustedInterface(interface=interface)


def change(item: TrustedInterface, *, put: bool) -> None:
    """Add an interface to firewalld's trusted zone, or remove it.

    Raises:
        HostError: firewalld refused.
    """
    verb = "add" if put else "remove"
    command = ["firewall-cmd", "--zone=trusted", f"--{verb}-interface={item.interface}"]
    try:
        result = subprocess.run(
            command, capture_output=True, text=True, check=False, timeout=_TIMEOUT
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise HostError(f"firewall-cmd cannot be run: {error}") from error
    if result.returncode:
        raise HostError(f"'{' '.join(command)}' failed: {result.stderr.strip()}")


def _zone_chain(nft: Nftables) -> Listing:
    """List firewalld's zone dispatch chain. The result is empty if firewalld is not running."""
    for chain in ZONE_CHAINS:
        with suppress(NftablesError):
            return nft.query(f"list chain inet firewalld {chain}")
    return []
