"""Clusters whose hosts have stock Docker engines beside our daemons."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from support.docker.mixed import Mixed, engine_lab
from support.lab.cluster import PROGRAM, SECONDS, Cluster
from swarmctl.lab.engine import IMAGE, DockerEngine, destroy_engines, start_engines
from swarmctl.lab.processes import wait_until


@dataclass(frozen=True, slots=True)
class Engines:
    """A cluster with an engine on each host."""

    cluster: Cluster
    engines: dict[str, DockerEngine]

    def docker(self, host: str, *words: str) -> str:
        """Run a ``docker`` command that must succeed; return its output."""
        return self.engines[host].docker(*words).strip()

    def run(self, host: str, name: str, *words: str, network: str = "bridge") -> None:
        """Start a container with a web server on port 8080."""
        self.docker(
            host, "run", "-d", "--name", name, "--network", network, "--stop-timeout", "1", *words,
            IMAGE, "httpd", "-f", "-p", "8080", "-h", "/www",
        )  # fmt: skip

    def fetch(self, host: str, url: str) -> subprocess.CompletedProcess[str]:
        """Fetch a page from a host itself."""
        return self.cluster.lab.run(host, *PROGRAM, "fetch", "--timeout", "2", url)

    def eventually_fetches(self, host: str, url: str) -> str:
        seen = [""]

        def fetched() -> bool:
            result = self.fetch(host, url)
            seen[0] = result.stdout or result.stderr
            return result.returncode == 0

        wait_until(fetched, seconds=SECONDS, what=lambda: f"{url} from {host}: {seen[0]}")
        return seen[0]

    def page(self, host: str, container: str, name: str) -> str:
        """Fetch a page in a container, from another one whose name may have to arrive by gossip."""
        seen = [""]

        def fetched() -> bool:
            result = self.engines[host].attempt(
                "exec", container, "wget", "-qO-", f"http://{name}:8080/"
            )
            seen[0] = result.stdout or result.stderr
            return result.returncode == 0

        wait_until(fetched, seconds=SECONDS, what=lambda: f"{name} from {container}: {seen[0]}")
        return seen[0]

    def await_network(self, host: str, name: str, *, exists: bool = True) -> None:
        """Wait until an engine knows a network, or no longer does."""

        def settled() -> bool:
            listed = self.docker(host, "network", "ls", "--format", "{{.Name}}").split()
            return (name in listed) is exists

        what = f"the engine of {host} does not know {name}" if exists else f"{name} stays on {host}"
        wait_until(settled, seconds=SECONDS, what=what)

    def await_attachments(self, network: str, count: int) -> None:
        """Wait until the managers have this number of addresses of containers on a network."""
        mixed = Mixed(self.cluster, self.engines)
        wait_until(
            lambda: len(mixed.tasks(network)) == count,
            seconds=SECONDS,
            what=lambda: f"{network} has {len(mixed.tasks(network))} attachments, not {count}",
        )

    def container_address(self, host: str, name: str) -> str:
        """Return a container's address on its first network."""
        template = "{{range .NetworkSettings.Networks}}{{.IPAddress}} {{end}}"
        return self.docker(host, "inspect", "--format", template, name).split()[0]

    def clear(self) -> None:
        """Remove all containers of the engines."""
        for engine in self.engines.values():
            if containers := engine.docker("ps", "-aq").split():
                engine.docker("rm", "-f", *containers)

    def address(self, host: str) -> str:
        return self.cluster.lab.state.require(host).address


@contextmanager
def both_orders(purpose: str) -> Iterator[Engines]:
    """Provide m1, where the daemon was there first, and w1, where the engine was."""
    with engine_lab(purpose) as lab:
        lab.build(["m1", "w1"])
        engines = start_engines(lab, ["w1"])
        try:
            lab.form(["m1", "w1"])
            engines |= start_engines(lab, ["m1"])
            yield Engines(Cluster(lab), engines)
        finally:
            destroy_engines(engines.values())
