"""A cluster with dozens of real daemons, all of which run a task of one service."""

from __future__ import annotations

import contextlib
import json
import os
from collections import Counter
from collections.abc import Iterator
from unittest.mock import patch

from support.lab.cluster import Cluster
from support.waiting import wait_until
from swarmctl.lab import processes
from swarmctl.lab.cluster import Lab
from swarmctl.lab.faults import Partition

SERVER = ("busybox", "httpd", "-f", "-p", "80", "-h", "/etc")
OBSERVER = "m2"
_COUNT_TASKS = "import socket; print(len(socket.gethostbyname_ex('tasks.web')[2]))"


class ManyNodes:
    """Three managers and many workers, with the global service ``web`` on the network ``n``."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.hosts = list(lab.state.hosts)
        self.cut_off = ["m1", *(f"w{number + 1}" for number in range(len(self.hosts) // 10))]
        """The first leader and a tenth of the nodes."""
        self._cluster = Cluster(lab)

    def swarm(self, *words: str) -> str:
        return self._cluster.swarm(OBSERVER, *words)

    def deploy(self) -> None:
        self.swarm("network", "create", "--attachable", "n")
        self.swarm("process", "run", "-d", "--name=client", "--network=n", "--", "sleep", "9999")
        options = ("--mode=global", "--network=n", "--publish=8080:80", "--update-parallelism=5")
        self.swarm("service", "create", "-d", "--name=web", *options, "--", *SERVER)
        self.await_whole()

    def partition(self) -> None:
        """Cut some nodes off, and wait until the managers and gossip have given them up."""
        lost = tuple(self.cut_off)
        rest = tuple(host for host in self.hosts if host not in lost)
        self.lab.set_faults(
            [Partition(sources=lost, targets=rest), Partition(sources=rest, targets=lost)]
        )
        self._await(len(rest), down=len(lost))

    def heal(self) -> None:
        self.lab.set_faults([])
        self.await_whole()

    def await_whole(self) -> None:
        """Wait until all nodes are ready, and a client resolves all tasks."""
        self._await(len(self.hosts), down=0)

    def _await(self, ready: int, *, down: int) -> None:
        seen: list[object] = []

        def is_reached() -> bool:
            listed = self._cluster.attempt(OBSERVER, "node", "ls", "--format", "{{.Status}}")
            seen[:] = [Counter(listed.stdout.split())]
            if seen != [Counter(Ready=ready, Down=down)]:
                return False
            count = ("process", "exec", "client", "python3", "-c", _COUNT_TASKS)
            seen.append(self._cluster.attempt(OBSERVER, *count).stdout.strip())
            return seen[1] == str(ready)

        wait_until(is_reached, seconds=30, what=lambda: f"nodes and tasks: {seen}", pause=1.0)

    def events(self, name: str) -> list[dict[str, str]]:
        """Return the log records of one kind from all nodes."""
        logs = (self.lab.state.log(host).read_text() for host in self.hosts)
        lines = (line for log in logs for line in log.splitlines())
        return [json.loads(line) for line in lines if f'"event": "{name}"' in line]


@contextlib.contextmanager
def many_nodes(size: int) -> Iterator[ManyNodes]:
    """Start a cluster, in which all waits are ten times as long as usual."""
    lab = Lab(f"many{os.getpid() % 1_000_000}")
    with patch.object(processes, "TIMEOUT_FACTOR", 10.0):
        try:
            lab.up(managers=3, workers=size - 3)
            yield ManyNodes(lab)
        finally:
            lab.down()
