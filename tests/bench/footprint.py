"""Memory and CPU time of an idle worker and an idle manager without a container engine.

PSS divides the pages of programs and libraries between the processes that use them, here those of
all nodes of the lab. The kernel can drop these pages. "Alone" counts them once for the node, as on
a machine of its own. The API process does not count, because it ends after ten minutes without
clients.

:mod:`bench.idle` measures nodes with engines, beside a Docker swarm.
"""

from __future__ import annotations

import contextlib
import os
import re
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from operator import sub
from pathlib import Path
from typing import Final, NamedTuple

from bench.table import Row, progress
from swarmctl.lab.cluster import Lab

SETTLE: Final = 20.0
"""Seconds after which a new cluster is idle."""
INTERVAL: Final = 60.0
"""Seconds over which CPU time is measured. Covers an idle node's least frequent periodic job."""

_PSS: Final = re.compile(r"Pss: +(\d+) kB")
_PRIVATE: Final = re.compile(r"Pss_(?:Anon|Shmem): +(\d+) kB")
_MAPPING: Final = re.compile(r"[0-9a-f]+-[0-9a-f]+ \S+ ([0-9a-f]+) \S+ \d+ *(.*)")


class Usage(NamedTuple):
    """What the processes of a node take: MiB, and percent of a core."""

    pss: float
    alone: float
    cpu: float


def run() -> Sequence[Row]:
    lab = Lab(f"bfoot{os.getpid() % 1_000_000}")
    with contextlib.ExitStack() as stack:
        stack.callback(lab.down)
        lab.up(workers=1)
        lab.run("m1", "swarm", "network", "create", "--attachable", "net1")
        roots = {host: lab.state.require(host).pid for host in ("w1", "m1")}
        progress("waiting until nothing happens")
        time.sleep(SETTLE)
        used = _measure(roots)
    worker, manager = used["w1"], used["m1"]
    more = Usage(*map(sub, manager, worker))
    return [
        Row(what="worker, PSS", value=worker.pss, unit="MiB", goal="<= 50 MiB"),
        Row(what="worker, alone", value=worker.alone, unit="MiB"),
        Row(what="worker, of a core", value=worker.cpu, unit="%", goal="<= 0.3 %"),
        Row(what="manager, PSS in addition", value=more.pss, unit="MiB", goal="<= 40 MiB"),
        Row(what="manager node, alone", value=manager.alone, unit="MiB"),
        Row(what="manager, in addition, of a core", value=more.cpu, unit="%", goal="<= 0.5 %"),
    ]


def _measure(roots: Mapping[str, int]) -> dict[str, Usage]:
    """Measure processes with their descendants, all in the same interval."""

    def seconds() -> dict[str, float]:
        return {name: processor_seconds(root) for name, root in roots.items()}

    before = seconds()
    time.sleep(INTERVAL)
    after, used = seconds(), {}
    for name, root in roots.items():
        running = [each for each in processes(root) if "swarmctl.engineapi" not in _command(each)]
        for each in running:
            progress(f"{name}: {pss_of(each) / 2**20:.0f} MiB {_command(each)}")
        used[name] = Usage(
            pss=sum(map(pss_of, running)) / 2**20,
            alone=memory_of(running) / 2**20,
            cpu=100 * (after[name] - before[name]) / INTERVAL,
        )
    return used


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


def _command(pid: int) -> str:
    return Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " ")[:100]
