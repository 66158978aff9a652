"""Labs for tests: a name of their own in every process, and nothing left of them afterwards."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from agent.lifecycle.crashes import forget_crashes
from support.harness import forks
from support.harness.requirements import require_privileges
from swarm.api.overswarm.v1 import local_pb2
from swarm.errors import SwarmError
from swarm.model import NodeState
from swarmctl.lab import processes
from swarmctl.lab.cluster import READY_TIMEOUT, Lab
from swarmctl.lab.leftovers import find_leftovers
from swarmctl.lab.state import LabState

SWARM = Path(__file__).with_name("swarm_command.py")
DAEMON = Path(__file__).with_name("daemon_command.py")


class ForkingLab(Lab):
    """Runs ``swarm`` commands as forks of one process, which takes a fifth of the CPU time.

    Attributes:
        forks_daemons: the daemons are forks, too, which saves a second each. They share memory and
            skip their imports, so this is not for measurements. A daemon with another interpreter
            or ``PYTHONPATH`` is always started anew.
        counts_crashes: a daemon that the test kills repeatedly reports a crash loop.
    """

    forks_daemons = False
    counts_crashes = False
    _plain_start = (processes.command, os.environ.get("PYTHONPATH"))

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self._forks: list[forks.Fork] = []

    def _spawn_daemon(self, lab: LabState, name: str) -> int:
        if not self.counts_crashes:
            forget_crashes(lab.run_dir(name))
        start = (processes.command, os.environ.get("PYTHONPATH"))
        if not self.forks_daemons or start != self._plain_start:
            return super()._spawn_daemon(lab, name)
        options = processes.prepare_daemon(lab, name)
        with lab.log(name).open("ab") as log, Path(os.devnull).open("rb") as null:
            daemon = forks.Fork(
                DAEMON,
                *(str(lab.netns(name)), str(lab.uts(name)), *options),
                environment=processes.environment(lab, name),
                streams=(null.fileno(), log.fileno(), log.fileno()),
            )
        self._forks.append(daemon)
        return daemon.pid

    def down(self) -> bool:
        existed = super().down()
        while self._forks:
            self._forks.pop().wait(processes.KILL_TIMEOUT * processes.TIMEOUT_FACTOR)
        return existed

    def run(
        self, host: str, *argv: str, timeout: float = 60.0, stdin: str | None = None
    ) -> subprocess.CompletedProcess[str]:
        if argv[0] != "swarm":
            return super().run(host, *argv, timeout=timeout, stdin=stdin)
        state = self.state
        state.require(host)
        return forks.run(
            SWARM,
            *(str(state.netns(host)), str(state.uts(host)), *argv[1:]),
            environment=processes.environment(state, host),
            stdin=stdin or "",
            timeout=timeout * processes.TIMEOUT_FACTOR,
        )

    def await_ready(self, manager: str, count: int) -> None:
        """Also wait for sessions, since a node counts as ready without one after a restart."""
        super().await_ready(manager, count)
        without: list[str] = []

        def have_sessions() -> bool:
            try:
                with self.client(manager) as client:
                    nodes = client.nodes()
                ready = {node.id for node in nodes if node.status.state is NodeState.READY}
                without[:] = [
                    f"{node.hostname}: {node.error}"
                    for node in self._daemons()
                    if node.node_id in ready and node.lifecycle != local_pb2.NODE_LIFECYCLE_ACTIVE
                ]
            except SwarmError as error:
                without[:] = [str(error)]
            return not without

        processes.wait_until(
            have_sessions, seconds=READY_TIMEOUT, what=lambda: f"no session: {without}"
        )

    def _daemons(self) -> Iterator[local_pb2.InfoResponse]:
        for host in self.state.hosts.values():
            if processes.is_running(host.pid, host.started):
                with self.client(host.name) as client:
                    yield client.info()


@contextmanager
def clean_lab(purpose: str) -> Iterator[Lab]:
    """Provide a lab that must leave nothing behind. Its name begins like ``purpose``."""
    require_privileges()
    lab = ForkingLab(f"{purpose[:5]}{os.getpid()}")  # 12 characters with the largest PID
    try:
        yield lab
        if "COVERAGE_PROCESS_CONFIG" in os.environ:
            _stop_daemons(lab)
    finally:
        lab.down()
    assert find_leftovers(lab.name) == []


def _stop_daemons(lab: Lab) -> None:
    """Let the daemons exit and save their coverage data. Removing the lab would kill them."""
    with suppress(SwarmError):  # the test may have removed the lab, or paused a daemon
        daemons = []
        for host in lab.state.hosts:
            daemons += processes.find_module(lab.state, host, "agent")
        processes.send_signal(daemons, signal.SIGTERM)
        processes.wait_until(
            lambda: not any(map(processes.start_time, daemons)),
            seconds=30,
            what="the daemons do not exit",
        )
