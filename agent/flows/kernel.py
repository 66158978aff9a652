"""Reads the connection counters of a policy's table."""

from __future__ import annotations

import secrets
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final

from agent.flows.cursor import Count, Cursor, Element
from swarm.linux.nftables import Nftables
from swarm.reports.flows import ALLOWED, AUDITED, REFUSED

MARKER: Final = "reader-"
"""Name prefix of a randomly named counter that reveals when a table has been recreated."""

PRUNE_ABOVE: Final = 1024
"""Number of set elements per verdict above which idle ones are deleted.

This makes room and keeps readings fast.
"""

MAX_PRUNE: Final = 4096
"""Maximum number of idle set elements that one reading deletes."""

_PRUNE_MARGIN: Final = 10.0  # seconds: deleting an element that has just expired would fail
_PROTOCOLS: Final = {
    "1": "icmp",
    "6": "tcp",
    "17": "udp",
    "58": "icmp",
    "132": "sctp",
    "ipv6-icmp": "icmp",
    "icmpv6": "icmp",
}


@dataclass(frozen=True, slots=True)
class Reading:
    """A snapshot of the kernel's connection counters for one verdict.

    Attributes:
        total: the number of connections since the table was created.
        counts: the count of each set element, or None if the total has not changed.
        pruned: elements of ``counts`` that were deleted afterwards.
    """

    total: int
    counts: Mapping[Element, Count] | None = None
    pruned: Sequence[Element] = ()


def read_table(
    nft: Nftables, table: str, marker: str, cursors: Mapping[str, Cursor]
) -> tuple[str, dict[str, Reading]]:
    """Return a policy table's marker and its counts by verdict, or empty values if missing.

    Args:
        nft: the nftables context of the table's namespace.
        table: the table's family and name.
        marker: identifies the instance of the table that ``cursors`` belong to.
        cursors: the previous readings, by verdict. They are not modified.
    """
    totals = nft.counters(*table.split())
    if not totals:
        return "", {}
    current_marker = next((name for name in totals if name.startswith(MARKER)), None)
    if current_marker is None:
        current_marker = MARKER + secrets.token_hex(8)
        nft.run(f"add counter {table} {current_marker}")
    readings = {}
    for verdict in totals.keys() & {ALLOWED, AUDITED, REFUSED}:
        cursor = cursors.get(verdict, Cursor()) if current_marker == marker else Cursor()
        if totals[verdict] == cursor.total:
            readings[verdict] = Reading(cursor.total)
            continue
        counts = dict(_list(nft, table, f"{verdict}4"))
        counts.update(_list(nft, table, f"{verdict}6"))
        pruned = _prune(nft, table, verdict, counts, cursor) if len(counts) > PRUNE_ABOVE else ()
        readings[verdict] = Reading(totals[verdict], counts, pruned)
    return current_marker, readings


def protocol_name(element: Element) -> str:
    """Return an element's protocol name as used in policy rules, falling back to nft's."""
    return _PROTOCOLS.get(element.protocol, element.protocol)


def _list(nft: Nftables, table: str, name: str) -> Iterator[tuple[Element, Count]]:
    listed: Any = nft.query(f"list set {table} {name}")[0]["set"]
    now = time.time()
    for item in listed.get("elem", ()):
        element = item["elem"]
        if "counter" not in element:
            # Compatibility with 0.13: on Linux 5.10, its sets can still hold such elements.
            continue
        client, server, protocol, port = element["val"]["concat"]
        expiry = now + element.get("expires", 0) + 1  # nft rounds down to seconds
        last = min(expiry - element.get("timeout", listed["timeout"]), now)
        yield (
            Element(client, server, str(protocol), int(port)),
            Count(element["counter"]["packets"], last, expiry),
        )


def _prune(
    nft: Nftables, table: str, verdict: str, counts: Mapping[Element, Count], cursor: Cursor
) -> list[Element]:
    """Delete the set elements that have been idle since the previous reading, and return them."""
    deadline = time.time() + _PRUNE_MARGIN
    unchanged = (
        element
        for element, count in counts.items()
        if element in cursor.counts
        and cursor.counts[element].connections == count.connections
        and count.expiry > deadline
    )
    idle = list(islice(unchanged, MAX_PRUNE))
    commands = []
    for element in idle:
        version = 6 if ":" in element.server else 4
        commands.append(f"delete element {table} {verdict}{version} {{ {_text(element)} }}")
    if commands:
        nft.run("\n".join(commands))
    return idle


def _text(element: Element) -> str:
    is_address = ":" in element.client or element.client.replace(".", "").isdecimal()
    client = element.client if is_address else f'"{element.client}"'
    return f"{client} . {element.server} . {element.protocol} . {element.port}"
