"""1:1 NAT for a node of the data plane's tests."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_address
from typing import Any


def translate(switch: Any, node: Any, port: str, *, public: str) -> None:
    """Let the switch translate a stopped node's address, as a cloud does.

    The node also answers ARP for it.
    """
    local = node.vtep
    # On Linux 6.1 with br_netfilter, IP packets skip a bridge's forward chains of priority 0.
    switch.sh(
        f"nft 'table bridge nat{port} {{ chain c {{ type filter hook forward priority -200; "
        f"iifname {port} ip saddr {local} ip saddr set {public}; "
        f"oifname {port} ip daddr {public} ip daddr set {local}; }}; }}'"
    )
    node.sh(f"ip addr add {public}/32 dev lo; ip link set lo up")
    node.vtep = ip_address(public)
    node.settings = replace(node.settings, vtep=node.vtep, local=local)
