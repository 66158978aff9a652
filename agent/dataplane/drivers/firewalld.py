"""Registers our interfaces with firewalld, which rejects packets forwarded from untrusted interfaces.

They are in its zone "trusted" until firewalld is reloaded. :mod:`agent.dataplane.watch.monitor` notices that, and they are
added again.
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
"""As firewalld writes them: a plus sign stands for any end."""

ZONE_CHAINS: Final = ("filter_FORWARD_ZONES", "filter_FORWARD_POLICIES")
"""Where firewalld 1 and 2 choose the zone of a forwarded packet."""

_TRUSTED: Final = "filter_FWD_trusted"
_TIMEOUT: Final = 20.0


def is_used(nft: Nftables) -> bool:
    """Tell whether firewalld filters what the host forwards."""
    return bool(_zone_chain(nft))


def observe(nft: Nftables) -> Iterator[TrustedInterface]:
    """Yield our interfaces that firewalld trusts."""
    trusted = set()
    for rule in (item["rule"]["expr"] for item in _zone_chain(nft) if "rule" in item):
        match rule:
            case [{"match": {"left": {"meta": {"key": "iifname"}}, "right": str(name)}}, verdict]:
                if {"target": _TRUSTED} in verdict.values():
                    trusted.add(name)
    for interface in INTERFACES:
        if interface.replace("+", "*") in trusted:
            yield TrustedInterface(interface=interface)


def change(item: TrustedInterface, *, put: bool) -> None:
    """Add an interface to the trusted ones, or remove it.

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
    """Return the chain that chooses zones; empty without firewalld."""
    for chain in ZONE_CHAINS:
        with suppress(NftablesError):
            return nft.query(f"list chain inet firewalld {chain}")
    return []
