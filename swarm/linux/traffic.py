"""Reads the counters of a container's network interfaces."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

ADDED: Final = re.compile(r"ingress0|gw0")
"""Names of the interfaces that the agent puts into a container without its engine."""

ADDED_OR_ATTACHED: Final = re.compile(rf"{ADDED.pattern}|eth\d+")
"""Default names of all interfaces that connect a container to its networks."""

_COLUMNS: Final = {
    "rx_bytes": 0,
    "rx_packets": 1,
    "rx_errors": 2,
    "rx_dropped": 3,
    "tx_bytes": 8,
    "tx_packets": 9,
    "tx_errors": 10,
    "tx_dropped": 11,
}
"""The position of each of Docker's counters in a line of ``/proc/net/dev``."""


def read_counters(process: Path, host: Path) -> dict[str, dict[str, int]] | None:
    """Return the counters of a process's interfaces by name, or None if it has ended.

    Both arguments are directories in ``/proc``. A process that shares the network namespace of
    ``host`` has no interfaces of its own. Any other has at least ``lo``.
    """
    try:
        if (process / "ns/net").samefile(host / "ns/net"):
            return {}
        table = (process / "net/dev").read_bytes()
    except OSError:
        return None
    counters = {}
    for line in table.splitlines()[2:]:
        name, _, rest = line.decode(errors="replace").rpartition(":")
        numbers = rest.split()
        counters[name.strip()] = {key: int(numbers[column]) for key, column in _COLUMNS.items()}
    return counters
