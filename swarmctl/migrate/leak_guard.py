"""Keeps the traffic of encrypted networks on this host while their containers are disconnected.

A container without its overlay interface sends that traffic along its default route, as plain text.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_interface, ip_network
from itertools import product
from typing import Any, Final

from swarm.contract import ENCRYPTED_OPTION
from swarm.linux.nftables import Nftables
from swarmctl.migrate.docker import Docker

_TABLE: Final = "inet swarm-migration"


def install(docker: Docker) -> None:
    """Drop such traffic until :func:`remove`. The rules of an interrupted attempt stay."""
    if rules := "\n".join(_rules(docker.networks())):
        chain = f"chain forward {{\ntype filter hook forward priority 0\n{rules}\n}}"
        with Nftables() as nft:
            nft.run(f"table {_TABLE} {{\n{chain}\n}}")


def remove() -> None:
    """Delete the rules, if there are any. Raises HostError if they remain."""
    with Nftables() as nft:
        if nft.has_table(*_TABLE.split()):
            nft.run(f"delete table {_TABLE}")


def _rules(networks: list[dict[str, Any]]) -> Iterator[str]:
    """Match only a network's own containers: for others, its subnet may be a real network."""
    addresses: dict[str, list[IPv4Address | IPv6Address]] = defaultdict(list)
    subnets: dict[str, list[IPv4Network | IPv6Network]] = defaultdict(list)
    for network in networks:
        for container, endpoint in (network.get("Containers") or {}).items():
            if network["Driver"] == "bridge":
                texts = filter(None, (endpoint["IPv4Address"], endpoint["IPv6Address"]))
                addresses[container] += [ip_interface(text).ip for text in texts]
            elif network["Driver"] == "overlay" and ENCRYPTED_OPTION in network["Options"]:
                configs = network["IPAM"]["Config"]
                subnets[container] += [ip_network(own["Subnet"], strict=False) for own in configs]
    subnets.pop("ingress-sbox", None)  # This sandbox ends, and its address is given out again.
    for container, encrypted in subnets.items():
        for address, subnet in product(addresses[container], encrypted):
            if address.version == subnet.version:
                family = "ip" if address.version == 4 else "ip6"
                yield f"{family} saddr {address} {family} daddr {subnet} drop"
