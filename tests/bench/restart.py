"""How soon a restarted daemon works again, with one container and with 50 projects.

The host is the swarm's only manager. A restart lasts from the stop signal until a ``docker run``
has fetched a page from a service, without the time that the lab takes to launch the next daemon.
The engine itself slows down as its host fills, so that command is also timed without a restart.

For a moved endpoint, the agent is killed instead, because the move needs its manager. Meanwhile,
a container moves with its address from one worker to another.

:mod:`bench.dense_host` measures the same on a full host.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Sequence
from typing import Final, NamedTuple

from agent.networks.takeover import LULL
from bench import many_projects
from bench.footprint import own_cpu_seconds
from bench.rounds import limited
from bench.swarms import NETWORK, SLEEP, Client, Swarm, our_swarm
from bench.table import Row, of_times, progress
from swarmctl.lab.engine import IMAGE
from swarmctl.lab.processes import is_running, wait_until

ROUNDS: Final = 5
SERVER: Final = (IMAGE, "httpd", "-f", "-h", "/www")
HOST: Final = "m1"
SUBNET: Final = "10.200.0.0/20"
MOVING_ADDRESS: Final = "10.200.15.200"
IDLE_SHARE: Final = 0.2
"""The share of one core below which the agent has finished its work in the background."""
IDLE_SECONDS: Final = LULL + 2
"""How long it must stay below that. The work in the background begins only after a lull."""


class _Restart(NamedTuple):
    """The seconds that one restart took, in all and for the stop, and the new agent's CPU time."""

    total: float
    stop: float
    cpu: float


def run() -> Sequence[Row]:
    with our_swarm("restart", workers=2, subnet=SUBNET) as swarm:
        for worker in swarm.engines[1:]:
            swarm.manager.docker("node", "update", "--availability=pause", worker.host)
        swarm.create_service("web", "--endpoint-mode=vip", *SERVER)
        swarm.await_tasks("web", 1)
        rows = measure(swarm, "1 container")
        many_projects.deploy(swarm)
        return rows + measure(swarm, f"{many_projects.PROJECTS} projects")


def measure(swarm: Swarm, size: str) -> list[Row]:
    """Restart the manager's daemon. The swarm has two workers, and its manager runs ``web``."""
    containers = _containers(swarm)
    _await_idle(swarm)
    plain, restarts = [], []
    for _ in range(limited(ROUNDS)):
        began = time.monotonic()
        _docker_run(swarm)
        plain.append(time.monotonic() - began)
        restarts.append(restart := _restart(swarm))
        progress(
            f"{size}: {restart.total:.2f} s, of which {restart.stop:.2f} s to stop; "
            f"{restart.cpu:.1f} s of CPU time; 'docker run' alone {plain[-1]:.2f} s"
        )
    moved = _reach_moved_endpoint(swarm)
    progress(f"{size}: a moved endpoint answers after {moved:.2f} s")
    if ended := containers - _containers(swarm):
        raise RuntimeError(f"the restarts have ended {len(ended)} tasks")
    totals, stops, cpu = zip(*restarts, strict=True)
    return [
        of_times(f"{size}: from the stop signal to a successful 'docker run'", totals),
        of_times(f"{size}: of that, the stop", stops),
        of_times(f"{size}: 'docker run' without a restart", plain),
        of_times(f"{size}: the new agent's CPU time until it is idle", cpu),
        of_times(f"{size}: from the start until a moved endpoint answers", [moved]),
    ]


def _restart(swarm: Swarm) -> _Restart:
    stop = _stop_agent(swarm, signal.SIGTERM)
    swarm.lab.start(HOST)
    _docker_run(swarm)
    total = stop + _agent_age(swarm)
    return _Restart(total, stop, _await_idle(swarm))


def _reach_moved_endpoint(swarm: Swarm) -> float:
    """Return the seconds from the agent's start until a task reaches a container that has moved."""
    own, before, after = (Client(engine.socket) for engine in swarm.engines)
    shell = ("exec", min(swarm.containers("web")), "sh", "-c")
    until_reached = f"ping -i0.05 -w110 {MOVING_ADDRESS} | grep -q 'bytes from'"
    start = ("run", "-d", "--name=moving", f"--network={NETWORK}", f"--ip={MOVING_ADDRESS}", *SLEEP)
    before.docker(*start)
    own.docker(*shell, until_reached)
    _stop_agent(swarm, signal.SIGKILL)
    before.docker("rm", "--force", "moving")
    after.docker(*start)
    own.docker(*shell, f"! ping -c1 -W1 {MOVING_ADDRESS}")
    swarm.lab.start(HOST)
    own.docker(*shell, until_reached)
    seconds = _agent_age(swarm)
    after.docker("rm", "--force", "moving")
    _await_idle(swarm)
    return seconds


def _docker_run(swarm: Swarm) -> None:
    swarm.manager.docker("run", "--rm", f"--network={NETWORK}", IMAGE, "wget", "http://web/")


def _containers(swarm: Swarm) -> set[str]:
    return {entry["Id"] for entry in Client(swarm.engines[0].socket).api("GET /containers/json")}


def _stop_agent(swarm: Swarm, number: int) -> float:
    """Signal the agent, and return the seconds until it has exited."""
    agent = swarm.lab.state.hosts[HOST]
    began = time.monotonic()
    os.kill(agent.pid, number)
    wait_until(
        lambda: not is_running(agent.pid, agent.started), seconds=120, what="it runs", pause=0.01
    )
    return time.monotonic() - began


def _agent_age(swarm: Swarm) -> float:
    started = swarm.lab.state.hosts[HOST].started / os.sysconf("SC_CLK_TCK")
    return time.clock_gettime(time.CLOCK_BOOTTIME) - started


def _await_idle(swarm: Swarm) -> float:
    """Wait until the agent is idle, and return its CPU time so far."""
    pid = swarm.lab.state.hosts[HOST].pid

    def is_idle() -> bool:
        before = own_cpu_seconds(pid)
        time.sleep(IDLE_SECONDS)
        return own_cpu_seconds(pid) - before < IDLE_SECONDS * IDLE_SHARE

    wait_until(is_idle, seconds=300, what="the agent stays busy", pause=0.01)
    return own_cpu_seconds(pid)
