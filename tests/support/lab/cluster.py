"""A lab cluster and the few things every test does with it."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from support.waiting import eventually
from swarm.api.overswarm.v1 import local_pb2
from swarmctl.lab.cluster import Lab
from swarmctl.lab.processes import wait_until

PROGRAM = (sys.executable, "-m", "swarmctl.lab.workloads")
SECONDS = 60
"""Timeout for normally quick operations. After lost gossip, the next bulk sync is 30 s away."""


def await_listener(process: Path, port: int) -> None:
    """Wait until a TCP port is open in the network namespace of ``/proc/PID``.

    A container is attached before its program starts.
    """
    listening = re.compile(rf":{port:04X} 0+:0000 0A ")
    wait_until(
        lambda: any(
            listening.search((process / "net" / name).read_text()) for name in ("tcp", "tcp6")
        ),
        seconds=SECONDS,
        what=f"{process} does not listen on port {port}",
    )


@dataclass(frozen=True, slots=True)
class Cluster:
    """A lab and the few things every test does with it."""

    lab: Lab

    def swarm(self, host: str, *words: str) -> str:
        """Run a ``swarm`` command that must succeed; its standard output."""
        result = self.attempt(host, *words)
        assert result.returncode == 0, f"swarm {shlex.join(words)} on {host}: {result.stderr}"
        return result.stdout

    def attempt(self, host: str, *words: str) -> subprocess.CompletedProcess[str]:
        """Run a ``swarm`` command, however it ends."""
        return self.lab.run(host, "swarm", *words)

    def refused(self, host: str, *words: str, status: int = 1) -> str:
        """Run a ``swarm`` command that must be refused in one clear line; that line."""
        result = self.attempt(host, *words)
        assert result.returncode == status, (result.returncode, result.stdout, result.stderr)
        assert result.stderr.startswith("Error: "), result.stderr
        assert result.stderr.count("\n") == 1, result.stderr
        assert "Traceback" not in result.stderr
        return result.stderr

    def network(self, name: str, *flags: str) -> str:
        """Create an attachable network; its id."""
        return self.swarm("m1", "network", "create", "--attachable", *flags, name).strip()

    def serve(self, host: str, name: str, *networks: str) -> str:
        """Start a web server container, wait until it listens, and return its first address."""
        wishes = [word for network in networks for word in ("--network", network)]
        self.swarm(
            host, "process", "run", "-d", "--name", name, *wishes, "--", *PROGRAM, "serve", "8080"
        )
        await_listener(self.process_directory(host, name), 8080)
        return self.address(host, name)

    def _container(self, host: str, name: str) -> local_pb2.Container:
        with self.lab.client(host) as client:
            request = local_pb2.ListContainersRequest(all=True, container=name)
            (found,) = client.local.ListContainers(request, timeout=SECONDS).containers
        return found

    def process_directory(self, host: str, container: str) -> Path:
        """The ``/proc`` directory of a running container."""
        return Path(f"/proc/{self._container(host, container).pid}")

    def address(self, host: str, container: str) -> str:
        """The first address of a container."""
        return self._container(host, container).endpoints[0].addresses[0].partition("/")[0]

    def eventually_executes(self, host: str, container: str, *argv: str) -> str:
        """Run a command in a container until it succeeds, as when it needs gossip; its output."""
        return eventually(
            lambda: self.attempt(host, "process", "exec", container, *argv),
            lambda result: result.returncode == 0,
        ).stdout

    def start_client(self, host: str, name: str, network: str, *targets: str) -> None:
        """Start an idle container and wait until it reaches the targets.

        It keeps its node on the network.
        """
        self.swarm(
            host, "process", "run", "-d", "--name", name, "--network", network, "--", "sleep", "900"
        )
        for target in targets:
            self.eventually_executes(host, name, "ping", "-n", "-c1", "-W1", target)

    def fetch(
        self, host: str, network: str, url: str, timeout: float = 3
    ) -> subprocess.CompletedProcess[str]:
        """Fetch a page from a fresh container on ``network``."""
        return self.attempt(
            host, "process", "run", "--rm", "--network", network,
            "--", *PROGRAM, "fetch", "--timeout", str(timeout), url,
        )  # fmt: skip

    def eventually_fetches(self, host: str, network: str, url: str) -> str:
        """Fetch a page, allowing for the moment that gossip takes; its text."""
        pages: list[str] = []

        def fetched() -> bool:
            result = self.fetch(host, network, url)
            pages.append(result.stdout or result.stderr)
            return result.returncode == 0

        wait_until(fetched, seconds=SECONDS, what=lambda: f"{url} from {host}: {pages[-1]}")
        return pages[-1]

    def remove(self, host: str, *containers: str) -> None:
        """Remove containers by force."""
        self.swarm(host, "process", "rm", "-f", *containers)

    def remove_network(self, *names: str) -> None:
        """Remove networks as soon as nothing uses them any more."""
        for name in names:
            eventually(
                lambda name=name: self.attempt("m1", "network", "rm", name),
                lambda result: result.returncode == 0 or "not found" in result.stderr,
            )
