"""Memory and CPU time of an idle worker and manager with their engines, beside a Docker swarm.

Each swarm has two hosts, and a service with tasks on both. All processes of a host count, except
for the containers themselves and our API process, which ends after ten minutes without clients.
A proxy's polls keep that process alive, so a row of its own says what it adds on the manager.
Memory counts shared pages once for each host, as on a machine of its own. CPU time is the mean of
one interval, which is the same for both swarms.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from bench.footprint import cpu_seconds_of, memory_of
from bench.polls import poll
from bench.swarms import PEER, SLEEP, Swarm, two_swarms
from bench.table import Row, progress
from swarmctl.lab.processes import processes_of

SETTLE: Final = 35.0
"""Seconds until the data plane has checked new containers for the first time."""
INTERVAL: Final = 120.0
"""Seconds over which CPU time is measured. Idle Go programs collect garbage this often."""
ROLES: Final = ("manager", "worker")
TASKS: Final = {"manager": 3, "worker": 1}
POLLS: Final = 100
ENGINE: Final = ("dockerd", "containerd", "containerd-shim")
SCAFFOLDING: Final = ("unshare", "nsenter", "sh", "sleep")
"""The programs that hold an engine's namespaces in a lab."""


def run() -> Sequence[Row]:
    with two_swarms("idle", workers=1) as swarms:
        for swarm in swarms:
            for role, count in TASKS.items():
                placement = (f"--replicas={count}", f"--constraint=node.role=={role}")
                swarm.create_service(role, *placement, *SLEEP)
        for swarm in swarms:
            for role, count in TASKS.items():
                swarm.await_tasks(role, count)
        progress(f"idle for {SETTLE + INTERVAL:.0f} s")
        time.sleep(SETTLE)
        ours, theirs = ({role: node_processes(swarm, role) for role in ROLES} for swarm in swarms)
        names = {
            pid: name for node in (*ours.values(), *theirs.values()) for pid, name in node.items()
        }
        before = {pid: cpu_seconds_of(pid) for pid in names}
        time.sleep(INTERVAL)
        percent = {pid: 100 * (cpu_seconds_of(pid) - before[pid]) / INTERVAL for pid in names}
        rows = [row for role in ROLES for row in _rows(role, ours[role], theirs[role], percent)]
        return [*rows, _api_memory(swarms[0], list(ours["manager"]))]


def node_processes(swarm: Swarm, role: str) -> dict[int, str]:
    """Return the names of the daemon's and the engine's processes on a host, by PID."""
    names = {}
    for pid in processes_of(swarm.lab.state, swarm.engines[ROLES.index(role)].host):
        name = Path(f"/proc/{pid}/comm").read_text().strip()
        if name not in SCAFFOLDING and not _is_api(pid):
            names[pid] = name
    if missing := set(ENGINE) - set(names.values()):
        raise RuntimeError(f"the {role} has no {', '.join(sorted(missing))}")
    return names


def _is_api(pid: int) -> bool:
    return b"swarmctl.engineapi" in Path(f"/proc/{pid}/cmdline").read_bytes()


def _api_memory(swarm: Swarm, others: Sequence[int]) -> Row:
    """Measure what the API process adds to the manager's other processes, after some polls."""
    for _ in range(POLLS):
        poll(swarm.manager)
    (api,) = filter(_is_api, swarm.processes())
    added = memory_of([*others, api]) - memory_of(others)
    return Row(what="manager's API process, memory", value=added / 2**20, unit="MiB")


def _rows(
    role: str, ours: dict[int, str], theirs: dict[int, str], percent: dict[int, float]
) -> Iterator[Row]:
    for side, names in (("Overswarm", ours), (PEER, theirs)):
        shares = ", ".join(f"{name} {percent[pid]:.2f} %" for pid, name in names.items())
        progress(f"{role} of {side}: {shares}")
    daemon = [pid for pid, name in ours.items() if name not in ENGINE]
    yield Row(
        what=f"{role} with its engine, of a core",
        value=sum(percent[pid] for pid in ours),
        unit="%",
        floor=sum(percent[pid] for pid in theirs),
        floor_name=PEER,
        goal="<= 0.5 %" if role == "worker" else "",
    )
    yield Row(
        what=f"{role} with its engine, memory",
        value=memory_of(list(ours)) / 2**20,
        unit="MiB",
        floor=memory_of(list(theirs)) / 2**20,
        floor_name=PEER,
    )
    yield Row(
        what=f"{role} without its engine, of a core",
        value=sum(percent[pid] for pid in daemon),
        unit="%",
    )
    yield Row(
        what=f"{role} without its engine, memory", value=memory_of(daemon) / 2**20, unit="MiB"
    )
