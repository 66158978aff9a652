"""How long no write is accepted after the leader's host has vanished, against a Docker swarm.

Both swarms have three managers. All packets to and from the leader's host are dropped, and
``docker config create`` is repeated on another manager until it succeeds. That is nothing but a
write, whereas ``docker network create`` also waits for its node's session. The swarms are measured
alternately. Election timeouts are random, so the result is two ranges and no ratio.
"""

from __future__ import annotations

import contextlib
import subprocess
import tempfile
import time
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from support.docker.mixed import engine_lab, engines_in

from bench.rounds import alternate
from bench.table import Row, SkippedError, of_times, progress
from swarm.contract import DOCKER_SOCKET
from swarmctl.lab.cluster import Lab
from swarmctl.lab.engine import missing_programs
from swarmctl.lab.faults import Partition
from swarmctl.lab.processes import wait_until

ROUNDS: Final = 9
ATTEMPT_SECONDS: Final = 1.0
"""After this time, a command that still waits for the old leader is given up."""
OURS: Final = ("m1", "m2", "m3")
THEIRS: Final = ("d1", "d2", "d3")


def run() -> Sequence[Row]:
    if lacking := missing_programs():
        raise SkippedError(f"no Docker engine: {', '.join(lacking)} missing")
    with tempfile.TemporaryDirectory(prefix="swarm-bench-") as folder, engine_lab("lost") as lab:
        lab.build(OURS)
        lab.form(OURS)
        with engines_in(lab, THEIRS, Path(folder)) as engines:
            first, *others = engines.values()
            first.docker("swarm", "init", "--advertise-addr", first.address)
            token = first.docker("swarm", "join-token", "-q", "manager").strip()
            for engine in others:
                engine.docker("swarm", "join", "--token", token, f"{first.address}:2377")
            ours = {host: lab.state.run_dir(host) / DOCKER_SOCKET for host in OURS}
            theirs = {host: engine.socket for host, engine in engines.items()}
            measures = {OURS: partial(_outage, lab, ours), THEIRS: partial(_outage, lab, theirs)}
            times = alternate(measures, ROUNDS, patience=0)
    return [
        of_times("Overswarm: until the next write", times[OURS]),
        of_times("Docker Swarm: until the next write", times[THEIRS]),
    ]


def _outage(lab: Lab, sockets: Mapping[str, Path]) -> float:
    leader = _leader(sockets)
    others = tuple(host for host in sockets if host != leader)
    lab.set_faults(
        [Partition(sources=(leader,), targets=others), Partition(sources=others, targets=(leader,))]
    )
    begun = time.perf_counter()
    wait_until(
        lambda: _docker(sockets[others[0]], "config", "create", f"c{time.time_ns()}", __file__),
        seconds=120,
        what="no write is accepted",
        pause=0.05,
    )
    seconds = time.perf_counter() - begun
    lab.set_faults([])
    progress(f"without {leader}: {seconds:.1f} s")
    return seconds


def _leader(sockets: Mapping[str, Path]) -> str:
    """Return the leader's host, once all managers answer and are reachable."""
    roles: dict[str, str] = {}

    def is_whole() -> bool:
        for host, socket in sockets.items():
            line = "{{if .Self}}{{.ManagerStatus}}{{end}}"
            roles[host] = _docker(socket, "node", "ls", "--format", line)
        return sorted(roles.values()) == ["Leader", "Reachable", "Reachable"]

    wait_until(is_whole, seconds=120, what=lambda: f"the managers are {roles}", pause=0.5)
    return next(host for host, role in roles.items() if role == "Leader")


def _docker(socket: Path, *words: str) -> str:
    """Return the output of a command, which is empty if it fails or takes too long."""
    command = ["docker", "-H", f"unix://{socket}", *words]
    with contextlib.suppress(subprocess.SubprocessError):
        return subprocess.run(
            command, capture_output=True, text=True, check=True, timeout=ATTEMPT_SECONDS
        ).stdout.strip()
    return ""
