"""One host with 1,500 real containers on one network, and Docker Swarm in the same trial.

One service grows in steps. A sample of its tasks, including the newest, must then reach each other
and a second node by name, and an address outside the overlay. On Overswarm, that is repeated
during and after a restart of the daemon, and then :mod:`bench.restart` times further restarts. This
needs about 12 GiB of memory, unless the variable ``SWARM_BENCH_TASKS`` sets a smaller number.
"""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from bench import restart
from bench.footprint import own_cpu_seconds, pss_of
from bench.swarms import NETWORK, PEER, Client, Swarm, our_swarm, two_swarms
from bench.table import Row, progress
from swarmctl.lab.engine import IMAGE
from swarmctl.lab.processes import find_module, start_time, wait_until

TASKS: Final = int(os.environ.get("SWARM_BENCH_TASKS", "1500"))
STEP: Final = min(100, TASKS // 2)
SAMPLE: Final = 10
PATIENCE: Final = 90.0
"""Seconds without a further running task after which a host counts as full."""
GOALS: Final = {100: "<= 0.6", 1000: "<= 0.4"}


def run() -> Sequence[Row]:
    with our_swarm("dense", workers=2, subnet=restart.SUBNET) as ours:
        rows = list(_shown(_ours(ours)))
    with two_swarms("dense", workers=1, subnet=restart.SUBNET) as (_, theirs):
        return [*rows, *_shown(_theirs(theirs))]


def _shown(rows: Iterator[Row]) -> Iterator[Row]:
    for row in rows:
        progress(f"{row.what}: {row.value:.2f} {row.unit}")
        yield row


def _ours(swarm: Swarm) -> Iterator[Row]:
    _create_services(swarm, "vip")
    (agent,) = find_module(swarm.lab.state, "m1", "agent")
    (dockerd,) = (pid for pid, name in swarm.processes().items() if name == "dockerd")
    for count in range(STEP, TASKS + 1, STEP):
        agent_before, engine_before = own_cpu_seconds(agent), own_cpu_seconds(dockerd)
        if (running := _scale(swarm, count)) < count:
            raise RuntimeError(f"only {running} of {count} tasks run")
        seconds = own_cpu_seconds(agent) - agent_before
        share = seconds / (own_cpu_seconds(dockerd) - engine_before)
        size = f"{count} tasks"
        yield Row(what=f"{size}: agent's CPU time for one", value=1000 * seconds / STEP, unit="ms")
        yield Row(what=f"{size}: over dockerd's", value=share, unit="x", goal=GOALS.get(count, ""))
        if count in {*GOALS, TASKS}:
            files = len(list(Path(f"/proc/{agent}/fd").iterdir()))
            yield Row(what=f"{size}: agent's memory", value=pss_of(agent) / 2**20, unit="MiB")
            yield Row(what=f"{size}: agent's open files", value=files, unit="files")
    _check_restart(swarm)
    began = time.monotonic()
    doctor = swarm.lab.run("m1", "swarm", "doctor", timeout=600)
    progress(doctor.stdout + doctor.stderr)
    what = f"swarm doctor, with exit status {doctor.returncode}"
    yield Row(what=what, value=time.monotonic() - began, unit="s")
    yield from restart.measure(swarm, f"{TASKS} tasks")


def _check_restart(swarm: Swarm) -> None:
    def check(when: str) -> None:
        if failures := _failures(swarm):
            raise RuntimeError(f"{when} the restart: {failures}")

    containers = swarm.containers("web")
    check("before")
    stopped = swarm.lab.kill("m1", number=signal.SIGTERM)
    wait_until(lambda: not any(map(start_time, stopped)), seconds=120, what="the daemon runs")
    check("during")
    swarm.lab.start("m1")
    swarm.manager.docker(
        "run", "--rm", f"--network={NETWORK}", IMAGE, "wget", "-qO-", "http://web/"
    )
    time.sleep(TASKS / 20)  # A task that the daemon fails to adopt is replaced meanwhile.
    check("after")
    if replaced := containers - swarm.containers("web"):
        raise RuntimeError(f"the restart has ended {len(replaced)} tasks")


def _theirs(swarm: Swarm) -> Iterator[Row]:
    _create_services(swarm, "dnsrr")  # Docker's virtual addresses need IPVS.
    running = 0
    for count in range(STEP, TASKS + 1, STEP):
        running = _scale(swarm, count)
        progress(f"{PEER} runs {running} of {count} tasks")
        if running < count:
            break
    yield Row(what=f"{PEER}: running tasks", value=running, unit="tasks")
    failures = _failures(swarm)
    progress(f"{PEER}'s failures: {failures}")
    yield Row(what=f"{PEER}: sampled tasks with a failure", value=len(failures), unit="tasks")


def _create_services(swarm: Swarm, mode: str) -> None:
    for name, role, replicas in (("web", "manager", 0), ("far", "worker", 1)):
        placement = (f"--constraint=node.role=={role}", f"--replicas={replicas}")
        swarm.create_service(name, f"--endpoint-mode={mode}", *placement, *restart.SERVER)
    swarm.await_tasks("far", 1)


def _scale(swarm: Swarm, count: int) -> int:
    """Scale the service, and return how many tasks run once that number has stopped growing."""
    swarm.manager.docker("service", "scale", "--detach", f"web={count}")
    most, grown_at = 0, time.monotonic()
    while most < count and time.monotonic() < grown_at + PATIENCE:
        time.sleep(3)
        if (running := swarm.running_tasks()["web"]) > most:
            most, grown_at = running, time.monotonic()
    errors = Counter(
        task["Status"].get("Err", "")[-80:] for task in swarm.manager.api("GET /tasks")
    )
    del errors[""]
    if errors:
        progress(f"errors of tasks: {errors.most_common(2)}")
    return most


def _failures(swarm: Swarm) -> list[str]:
    """Test the connections of a sample of the tasks, and return the errors."""
    engine, other = Client(swarm.engines[0].socket), swarm.engines[1]
    newest_first = [entry["Names"][0].lstrip("/") for entry in engine.api("GET /containers/json")]
    sample = newest_first[:: max(1, len(newest_first) // SAMPLE)]
    failures = []
    for index, name in enumerate(sample):
        script = (
            f"wget -qO- http://{sample[index - 1]}/; "
            f"wget -qO- http://far/; ping -c1 -W10 {other.address}"
        )
        try:
            engine.docker("exec", name, "sh", "-ec", script)
        except (RuntimeError, subprocess.TimeoutExpired) as error:
            failures.append(str(error))
    return failures
