"""Memory and processor time of an idle worker and an idle manager.

PSS divides the pages of programs and libraries between the processes that use them, here those of all nodes of the lab. The
kernel can drop these pages. "Alone" counts them once for the node, as on a machine of its own. The API process does not
count, because it ends after ten minutes without clients.
"""

from __future__ import annotations

import os
import re
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from bench.table import Row, progress
from swarmctl.lab.cluster import Lab

SETTLE: Final = 20.0
"""Seconds after which a new cluster is idle."""
INTERVAL: Final = 30.0
"""Seconds for which processor time is measured."""

_PSS: Final = re.compile(r"Pss: +(\d+) kB")
_PRIVATE: Final = re.compile(r"Pss_(?:Anon|Shmem): +(\d+) kB")
_MAPPING: Final = re.compile(r"[0-9a-f]+-[0-9a-f]+ \S+ ([0-9a-f]+) \S+ \d+ *(.*)")


def run() -> Sequence[Row]:
    lab = Lab(f"bfoot{os.getpid() % 1_000_000}")
    try:
        lab.up(workers=2)
        lab.run("m1", "swarm", "network", "create", "--attachable", "net1")
        progress("waiting until nothing happens")
        time.sleep(SETTLE)
        hosts = {host: lab.state.require(host).pid for host in ("w1", "m1")}
        before = {host: processor_seconds(pid) for host, pid in hosts.items()}
        time.sleep(INTERVAL)
        used = {host: processor_seconds(pid) - before[host] for host, pid in hosts.items()}
        running = {
            host: [each for each in processes(pid) if "swarmctl.engineapi" not in _command(each)]
            for host, pid in hosts.items()
        }
        memory = {host: memory_of(pids) for host, pids in running.items()}
        pss = {host: sum(map(pss_of, pids)) for host, pids in running.items()}
        for host, pids in running.items():
            for each in pids:
                progress(f"{host}: {pss_of(each) / 2**20:.0f} MiB {_command(each)}")
    finally:
        lab.down()
    sizes = (
        ("worker, PSS", pss["w1"], "<= 50 MiB"),
        ("manager, PSS in addition", pss["m1"] - pss["w1"], "<= 40 MiB"),
        ("worker, alone", memory["w1"], ""),
        ("manager node, alone", memory["m1"], ""),
    )
    return [
        *(Row(what=what, value=size / 2**20, unit="MiB", goal=goal) for what, size, goal in sizes),
        *(
            Row(
                what=f"{what}, of a core", value=100 * seconds / INTERVAL, unit="%", goal="<= 0.5 %"
            )
            for what, seconds in (
                ("worker", used["w1"]),
                ("manager, in addition", used["m1"] - used["w1"]),
            )
        ),
    ]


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
    ticks = 0
    for pid in processes(root):
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].split()
        ticks += sum(map(int, fields[11:15]))  # with that of ended children
    return ticks / os.sysconf("SC_CLK_TCK")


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
