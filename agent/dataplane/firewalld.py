"""Our interfaces in firewalld, which rejects forwarded packets of interfaces that it does not trust.

They are in its zone "trusted" until firewalld is reloaded. :mod:`agent.dataplane.monitor` notices that, and they are
added again.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from typing import Final

from agent.dataplane.names import MESH_DEVICE, OUTBOUND_PREFIX
from agent.dataplane.objects import TrustedInterface
from swarm.errors import HostError
from swarm.linux.nftables import Nftables, NftablesError

INTERFACES: Final = (f"{OUTBOUND_PREFIX}+", MESH_DEVICE)
"""As firewalld writes them: a plus sign stands for any end."""

ZONES_CHAIN: Final = "filter_FORWARD_ZONES"
_TIMEOUT: Final = 20.0


def is_used(nft: Nftables) -> bool:
    """Tell whether firewalld filters what the host forwards."""
    return _zones(nft) is not None


def observe(nft: Nftables) -> Iterator[TrustedInterface]:
    """Yield our interfaces that firewalld trusts."""
    zones = _zones(nft) or {}
    for interface in INTERFACES:
        if zones.get(interface.replace("+", "*")) == "filter_FWD_trusted":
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


def _zones(nft: Nftables) -> dict[str, str] | None:
    """Return the chain of each interface's zone; None without firewalld."""
    try:
        listing = nft.query(f"list chain inet firewalld {ZONES_CHAIN}")
    except NftablesError:
        return None
    zones: dict[str, str] = {}
    for rule in (item["rule"]["expr"] for item in listing if "rule" in item):
        match rule:
            case [{"match": {"right": str(interface)}}, {"goto": {"target": str(zone)}}]:
                zones[interface] = zone
    return zones
