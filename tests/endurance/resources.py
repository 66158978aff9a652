"""Checks that memory, descriptors, threads and stored data do not grow.

They are measured whenever the cluster is empty, and compared with the first measurement of the same
process.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

from endurance.snapshot import Snapshot
from endurance.testbed import HOSTS, Testbed
from swarmctl.lab.processes import start_time

MAX_GROWTH = {"MiB of memory": 48, "descriptors": 32, "threads": 12, "MiB of state": 16}
"""Room for what is loaded on first use, a leader's connections, and bounded caches and logs.

It is the same for runs of any length.
"""

_ROLES = ("agent", "manager", "front", "api")


class Resources:
    def __init__(self) -> None:
        self._first: dict[tuple[str, int, int], dict[str, int]] = {}
        self.lines: list[str] = []
        """The last measurement of each process that was also measured before."""

    def growth(self, bed: Testbed, now: Snapshot) -> Iterator[str]:
        self.lines = []
        for host in HOSTS:
            for role, pid in bed.processes(host).items():
                if role not in _ROLES:
                    continue
                name, usage = f"the {role} of {host}", _usage(pid)
                if role == "agent":
                    usage["MiB of state"] = _size(bed.lab.state.state_dir(host)) >> 20
                first = self._first.setdefault((name, pid, start_time(pid)), usage)
                changes = {unit: f"{first[unit]} to {usage[unit]} {unit}" for unit in usage}
                if first is not usage:
                    self.lines.append(f"{name}: {', '.join(changes.values())}")
                for unit, change in changes.items():
                    if usage[unit] - first[unit] > MAX_GROWTH[unit]:
                        yield f"{name} has grown from {change}"


def _usage(pid: int) -> dict[str, int]:
    process = Path(f"/proc/{pid}")
    status = dict(re.findall(r"(\w+):\s+(\d+)", (process / "status").read_text()))
    return {
        "MiB of memory": int(status["RssAnon"]) >> 10,
        "descriptors": len(list((process / "fd").iterdir())),
        "threads": int(status["Threads"]),
    }


def _size(directory: Path) -> int:
    return sum(path.stat().st_size for path in directory.rglob("*") if path.is_file())
