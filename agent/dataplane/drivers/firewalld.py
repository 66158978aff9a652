"""Adds the agent's interfaces to firewalld's zone "trusted", so that it forwards their packets.

Reloading firewalld removes them from the zone. :mod:`agent.dataplane.watch.monitor` detects the
reload, and the agent adds them again.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from typing import Final

from agent.dataplane.names import OUTBOUND_PREFIX
from agent.dataplane.plan.objects import TrustedInterface
from swarm.contract import MESH_DEVICE
from swarm.errors import HostError
from swarm.linux.nftables import LibraryCrashError, Nftables, NftablesError

INTERFACES: Final = (f"{OUTBOUND_PREFIX}+", MESH_DEVICE)
"""The agent's interfaces in firewalld's notation, where a trailing plus sign is a wildcard."""

ZONE_CHAINS: Final = ("filter_FORWARD_ZONES", "filter_FORWARD_POLICIES")
"""The chains in which firewalld 1.x and 2.x, respectively, select a forwarded packet's zone."""

_TRUSTED: Final = "filter_FWD_trusted"
_TIMEOUT: Final = 20.0


def is_used(nft: Nftables) -> bool:
    """Return whether firewalld filters the packets that this host forwards."""
    return _zone_chain(nft) is not None


def observe(nft: Nftables) -> Iterator[TrustedInterface]:
    """Yield those of the agent's interfaces that are in firewalld's trusted zone.

    Raises:
        HostError: neither libnftables nor firewalld can tell.
    """
    chain = _zone_chain(nft)
    if chain is None:
        return
    try:
        trusted = _trusted_in_chain(nft, chain)
    except NftablesError:  # firewalld has just stopped
        return
    except LibraryCrashError:  # firewall-cmd is slow, so it is the last resort.
        trusted = set(_firewall_cmd("--list-interfaces").split())
    for interface in INTERFACES:
        if interface in trusted:
            yield TrustedInterface(interface=interface)


def change(item: TrustedInterface, *, put: bool) -> None:
    """Add an interface to firewalld's trusted zone, or remove it.

    Raises:
        HostError: firewalld refused.
    """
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


def _zone_chain(nft: Nftables) -> str | None:
    """Return the name of firewalld's zone dispatch chain, or None if firewalld is not running."""
    return next((chain for chain in ZONE_CHAINS if nft.has_chain("inet", "firewalld", chain)), None)


def _trusted_in_chain(nft: Nftables, chain: str) -> set[str]:
    """Return the interfaces that a chain sends to the trusted zone, in firewalld's notation."""
    trusted = set()
    for item in nft.query(f"list chain inet firewalld {chain}"):
        match item.get("rule", {}).get("expr"):
            case [{"match": {"left": {"meta": {"key": "iifname"}}, "right": str(name)}}, verdict]:
                if {"target": _TRUSTED} in verdict.values():
                    trusted.add(name.replace("*", "+"))
    return trusted
