"""Builds the nftables table that enforces allowlists. This module does no I/O.

The table filters requests before address translation, so it covers ports published by the mesh, the
agent, and an engine's rules or proxy. It checks every packet in both directions, so a client that
is removed from an allowlist loses its connections. The host's own processes always pass.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from ipaddress import collapse_addresses
from typing import Any, Final, NamedTuple

from agent.nft.table import Chain, Table
from swarm.util.ip import IPNetwork

TABLE: Final = "inet overswarm-clients"


class Filter(NamedTuple):
    """A published port and the clients that may use it.

    ``addresses`` are the host addresses on which the port is published, or empty for all.
    """

    protocol: str
    number: int
    addresses: tuple[IPNetwork, ...]
    clients: tuple[IPNetwork, ...]


def table(filters: Iterable[Filter]) -> Table | None:
    """Return the nftables table for these allowlists, or None if there are none."""
    groups: dict[Filter, set[int]] = {}
    for port in sorted(filters, key=lambda port: port[:2]):
        groups.setdefault(port._replace(number=0), set()).add(port.number)
    if not groups:
        return None
    requests, replies = (
        [match for group in groups.items() for match in _unlisted(*group, host, client)]
        for host, client in ("ds", "sd")
    )
    chains = {
        "prerouting": Chain(
            "prerouting priority -160",
            (
                "iif lo accept",
                # Masquerading may give an outgoing connection the same port.
                "ct direction reply ct status snat accept",
                *(f"{match} fib daddr type local drop" for match in requests),
            ),
        ),
        # This catches packets that reach a proxy by broadcast or by another program's redirect.
        "input": Chain(
            "input priority -160", ("iif lo accept", *(f"{match} drop" for match in requests))
        ),
        "postrouting": Chain(
            "postrouting priority 160",
            (
                "oif lo accept",
                *(f"{match} ct direction reply fib saddr type local drop" for match in replies),
            ),
        ),
    }
    return Table(name=TABLE, owner="balancer", chains=chains, is_guard=True)


def _unlisted(group: Filter, numbers: set[int], host: str, client: str) -> Iterator[str]:
    """Yield a match for each IP version; ``host`` and ``client`` are "s" or "d", as in saddr."""
    ports = f"meta l4proto {group.protocol} th {host}port {_set(sorted(numbers))}"
    for version, ip in ((4, "ip"), (6, "ip6")):
        addresses, clients = _merged(group.addresses, version), _merged(group.clients, version)
        if (group.addresses and not addresses) or (clients and not clients[0].prefixlen):
            continue
        match = f"meta nfproto ipv{version} {ports}"
        if addresses and addresses[0].prefixlen:
            match += f" {ip} {host}addr {_set(addresses)}"
        yield f"{match} {ip} {client}addr != {_set(clients)}" if clients else match


def _merged(prefixes: Iterable[Any], version: int) -> list[IPNetwork]:
    """Return the prefixes of one IP version without overlaps, which nft rejects."""
    return list(collapse_addresses(prefix for prefix in prefixes if prefix.version == version))


def _set(values: Iterable[object]) -> str:
    return f"{{ {', '.join(map(str, values))} }}"
