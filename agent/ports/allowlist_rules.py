"""Builds the nftables table that enforces allowlists. This module does no I/O.

The table filters requests before address translation, so it covers ports published by the mesh, the
agent, and an engine's rules or proxy. It checks every packet in both directions, so a client that
is removed from an allowlist loses its connections. The host's own processes always pass.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from enum import Enum, auto
from ipaddress import collapse_addresses
from itertools import groupby
from operator import attrgetter
from typing import Any, Final, NamedTuple

from agent.nft.table import Chain, Table
from swarm.util.ip import IPNetwork

TABLE: Final = "inet overswarm-clients"


class _Direction(Enum):
    REQUEST = auto()
    REPLY = auto()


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
    # Ports that differ only in their number share their rules.
    groups: dict[Filter, set[int]] = {}
    ordered = sorted(filters, key=attrgetter("protocol", "number"))
    shared = attrgetter("protocol", "addresses", "clients")
    # Hashing a long allowlist is slow, so do it once for all neighbours that share it.
    for (protocol, addresses, clients), ports in groupby(ordered, key=shared):
        group = Filter(protocol, 0, addresses, clients)
        groups.setdefault(group, set()).update(port.number for port in ports)
    if not groups:
        return None
    requests: list[str] = []
    replies: list[str] = []
    for group, numbers in groups.items():
        requests += _match_unlisted_clients(group, numbers, _Direction.REQUEST)
        replies += _match_unlisted_clients(group, numbers, _Direction.REPLY)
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


def _match_unlisted_clients(
    group: Filter, numbers: set[int], direction: _Direction
) -> Iterator[str]:
    """Yield an nftables match, per IP version, for the packets of clients that are not allowed."""
    if direction is _Direction.REQUEST:
        host_port = "dport"
        host_address = "daddr"
        client_address = "saddr"
    else:
        host_port = "sport"
        host_address = "saddr"
        client_address = "daddr"
    ports = f"meta l4proto {group.protocol} th {host_port} {_set(_ranges(numbers))}"
    for version, ip in ((4, "ip"), (6, "ip6")):
        addresses = _merged(group.addresses, version)
        clients = _merged(group.clients, version)
        is_published = bool(addresses) or not group.addresses
        if not is_published or _covers_everything(clients):
            continue
        match = f"meta nfproto ipv{version} {ports}"
        if addresses and not _covers_everything(addresses):
            match += f" {ip} {host_address} {_set(addresses)}"
        if clients:
            match += f" {ip} {client_address} != {_set(clients)}"
        yield match


def _ranges(numbers: set[int]) -> Iterator[str]:
    firsts = sorted(number for number in numbers if number - 1 not in numbers)
    lasts = sorted(number for number in numbers if number + 1 not in numbers)
    for first, last in zip(firsts, lasts, strict=True):
        yield f"{first}" if first == last else f"{first}-{last}"


def _covers_everything(prefixes: Iterable[IPNetwork]) -> bool:
    return any(prefix.prefixlen == 0 for prefix in prefixes)


def _merged(prefixes: Iterable[Any], version: int) -> list[IPNetwork]:
    """Return the prefixes of one IP version without overlaps, which nft rejects."""
    return list(collapse_addresses(prefix for prefix in prefixes if prefix.version == version))


def _set(values: Iterable[object]) -> str:
    return f"{{ {', '.join(map(str, values))} }}"
