"""Commands that ask the managers, as whole processes.

They run alternately with ``docker node ls`` against a real engine in swarm mode. All have a
real-time priority, so that other programs disturb only the processes that answer.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

from support.docker.docker_clients import docker_lab
from support.docker.mixed import engines_in

from bench.rounds import alternate, compare_times
from bench.table import Row, SkippedError, of_times, progress
from swarm.contract import DOCKER_SOCKET, SWARM_HOST
from swarmctl.lab.engine import missing_programs
from swarmctl.lab.processes import find_module, send_signal

ROUNDS = 25
COMMANDS = (
    ("node", "ls"),
    ("network", "ls"),
    ("service", "ls"),
    ("service", "ps", "web"),
    ("service", "inspect", "web"),
)


def run() -> Sequence[Row]:
    """Measure on a manager with a service, and on an engine."""
    if lacking := missing_programs():
        raise SkippedError(f"no Docker engine: {', '.join(lacking)} missing")
    with (
        tempfile.TemporaryDirectory(prefix="swarm-bench-") as folder,
        docker_lab("cmd", "m1") as hosts,
        engines_in(hosts.lab, ("d1",), Path(folder)) as engines,
    ):
        hosts.form("m1")
        engines["d1"].docker("swarm", "init", "--advertise-addr", engines["d1"].address)
        service = ("service", "create", "-d", "--no-resolve-image", "--name", "web")
        hosts.docker("m1", *service, "busybox", "sleep", "1000")
        state = hosts.lab.state
        ours = {
            SWARM_HOST: state.socket("m1"),
            "DOCKER_HOST": f"unix://{state.run_dir('m1') / DOCKER_SOCKET}",
        }
        swarm = str(Path(sys.executable).with_name("swarm"))
        measured = {
            "docker node ls, with an engine": (
                ("docker", "node", "ls"),
                {"DOCKER_HOST": f"unix://{state.engine_socket('d1')}"},
            ),
            "docker node ls, with our managers": (("docker", "node", "ls"), ours),
            "python -c pass": ((sys.executable, "-c", "pass"), ours),
            **{f"swarm {' '.join(words)}": ((swarm, *words), ours) for words in COMMANDS},
        }
        progress(f"{ROUNDS} rounds of {len(measured)} commands")
        times = alternate({name: partial(_timed, *call) for name, call in measured.items()}, ROUNDS)
        first = []
        for _ in range(5):
            send_signal(find_module(state, "m1", "swarmctl.engineapi"), 15)
            while find_module(state, "m1", "swarmctl.engineapi"):
                time.sleep(0.05)
            first.append(_timed((swarm, "node", "ls"), ours))
    peer = times.pop("docker node ls, with an engine")
    rows = [
        compare_times(name, seconds, peer, peer="docker node ls", target=_target(name))
        for name, seconds in times.items()
    ]
    return [*rows, of_times("swarm node ls while the API process starts", first)]


def _target(name: str) -> float | None:
    """Return the speed that a command should reach, relative to ``docker node ls``."""
    if name == "swarm node ls":
        return 1 / 1.5
    return 1 / 1.7 if name.startswith("swarm") else None


def _timed(command: Sequence[str], environment: Mapping[str, str]) -> float:
    start = time.perf_counter()
    subprocess.run(
        command,
        env={**os.environ, **environment},
        stdout=subprocess.DEVNULL,
        check=True,
        preexec_fn=lambda: os.sched_setscheduler(0, os.SCHED_RR, os.sched_param(1)),
    )
    return time.perf_counter() - start
