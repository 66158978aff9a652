"""Reads the memory and CPU time of processes."""

from __future__ import annotations

import os
import re
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

_PSS: Final = re.compile(r"Pss: +(\d+) kB")
_PRIVATE: Final = re.compile(r"Pss_(?:Anon|Shmem): +(\d+) kB")
_MAPPING: Final = re.compile(r"[0-9a-f]+-[0-9a-f]+ \S+ ([0-9a-f]+) \S+ \d+ *(.*)")


def processes(root: int) -> list[int]:
    """Return a process and all that it has started."""
    children = defaultdict(list)
    for path in Path("/proc").glob("[0-9]*/stat"):
        try:
            fields = path.read_text().rpartition(") ")[2].split()
        except OSError:
            continue  # it has just ended
        children[int(fields[1])].append(int(path.parent.name))
    found = [root]
    for each in found:
        found += children[each]
    return found


def processor_seconds(root: int) -> float:
    return sum(map(cpu_seconds_of, processes(root)))


def cpu_seconds_of(pid: int) -> float:
    """Return the CPU time of a process and of its children that have ended."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].split()
    of_children = (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")
    return own_cpu_seconds(pid) + of_children


def own_cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process. /proc only has it in steps of 10 ms."""
    return time.clock_gettime(~pid << 3 | 2)  # the clock that clock_getcpuclockid() returns


def pss_of(pid: int) -> int:
    """Return the proportional set size of a process in bytes."""
    rollup = Path(f"/proc/{pid}/smaps_rollup").read_text()
    return 1024 * sum(int(size) for size in _PSS.findall(rollup))


def memory_of(pids: Sequence[int]) -> int:
    """Return the memory of processes in bytes, with the pages that they share once."""
    private, files = 0, dict[tuple[str, str], int]()
    for pid in pids:
        rollup = Path(f"/proc/{pid}/smaps_rollup").read_text()
        private += sum(int(size) for size in _PRIVATE.findall(rollup))
        for mapping, size in _file_mappings(pid):
            files[mapping] = max(files.get(mapping, 0), size)
    return (private + sum(files.values())) * 1024


def _file_mappings(pid: int) -> Iterator[tuple[tuple[str, str], int]]:
    """Yield the file and offset of each mapping, and the KiB of the file that are in memory."""
    mapping, resident = ("", ""), 0
    for line in Path(f"/proc/{pid}/smaps").read_text().splitlines():
        if found := _MAPPING.fullmatch(line):
            mapping = found[2], found[1]
        elif line.startswith("Rss:"):
            resident = int(line.split()[1])
        elif line.startswith("Anonymous:"):
            yield mapping, resident - int(line.split()[1])
