"""Finds the containers whose packets a router drops because of their source address.

For IPv4 the kernel's reverse path filter drops them, and only counts them for the whole router. So
a temporary table repeats that test for a moment, and records who fails it.
"""

from __future__ import annotations

import contextlib
import ipaddress
from dataclasses import dataclass
from typing import Any, Final

from agent.dataplane.names import PORT_PREFIX
from agent.diagnostics.foreign import counter
from agent.nft.table import delete_commands
from swarm.linux.nftables import Nftables, NftablesError
from swarm.util.ip import IPAddress

TABLE: Final = "inet overswarm-sources"

WATCH_SECONDS: Final = 1.2
"""How long the table records. Programs such as ``ping`` send once a second."""

MAX_SOURCES: Final = 256
"""Maximum number of source addresses that the table records per IP version."""

REMEMBER_SECONDS: Final = 600.0
"""How long dropped packets are reported after the agent has first read their count."""

_DELETE: Final = "\n".join(delete_commands(TABLE))


@dataclass(slots=True)
class DropCount:
    """Turns readings of a router's counter into the number of packets that are still news."""

    total: int = 0
    forgotten: int = 0
    changed_at: float = 0.0

    def update(self, total: int, now: float) -> int:
        """Record a reading, and return the number of recent drops."""
        if total < self.total:  # the router has been created again
            self.total = self.forgotten = 0
        if now - self.changed_at >= REMEMBER_SECONDS:
            self.forgotten = self.total
        if total != self.total:
            self.total = total
            self.changed_at = now
        return total - self.forgotten


def dropped(_: Nftables) -> int:
    """Return how many IPv4 packets have failed the reverse path filter of the current router."""
    return counter("netstat", "IPReversePathFilter")


def start(nft: Nftables) -> None:
    """Begin to record in the current router. This replaces a table that a killed agent has left."""
    lines = [_DELETE, f"add table {TABLE}"]
    lines.append(f"add chain {TABLE} watch {{ type filter hook prerouting priority -310; }}")
    for version, ip, unbound in ((4, "ip", "0.0.0.0"), (6, "ip6", "{ ::, fe80::/10 }")):
        key = f"type ifname . ipv{version}_addr"
        lines.append(f"add set {TABLE} {ip}_seen {{ {key}; size {MAX_SOURCES}; flags dynamic; }}")
        lines.append(
            f'add rule {TABLE} watch iifname "{PORT_PREFIX}*" {ip} saddr != {unbound}'
            f" fib saddr . iif oif missing add @{ip}_seen {{ iifname . {ip} saddr }}"
        )
    nft.run("\n".join(lines))


def finish(nft: Nftables) -> list[tuple[str, IPAddress]]:
    """Stop recording, and return the router's ports with the source addresses that it dropped."""
    seen = []
    with contextlib.suppress(NftablesError):  # another program has removed the table
        for ip in ("ip", "ip6"):
            listed: Any = nft.query(f"list set {TABLE} {ip}_seen")[0]["set"]
            for element in listed.get("elem", ()):
                port, address = element["concat"]
                seen.append((port, ipaddress.ip_address(address)))
    nft.run(_DELETE)
    return seen
