"""A lab with container engines, managed with the stock ``docker`` command."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from support.docker.mixed import require_engine
from support.lab.labs import clean_lab
from support.waiting import eventually
from swarmctl.lab.cluster import Lab
from swarmctl.lab.engine import IMAGE, DockerEngine, destroy_engines, start_engines


def without_switched_socket(lab: Lab, host: str, script: str) -> str:
    """Return a script in which ``docker`` talks to the engine alone, as after the README."""
    return f"export DOCKER_HOST=unix://{lab.state.engine_socket(host)}\n{script}"


@dataclass(frozen=True, slots=True)
class DockerLab:
    """Hosts with our daemon and a stock engine. ``docker`` on them uses our socket."""

    lab: Lab
    engines: Mapping[str, DockerEngine] = field(default_factory=dict)

    def docker(self, host: str, *words: str, stdin: str | None = None) -> str:
        """Run a command that must succeed, and return its output."""
        result = self.lab.run(host, "docker", *words, timeout=120, stdin=stdin)
        assert result.returncode == 0, f"docker {' '.join(words)}: {result.stderr}"
        return result.stdout.strip()

    def refusal(self, host: str, *words: str) -> str:
        """Run a command that must fail, and return its error."""
        result = self.lab.run(host, "docker", *words)
        assert result.returncode != 0, result.stdout
        return result.stderr.strip()

    def as_reader(self, host: str, script: str) -> str:
        """Return a script that runs :func:`without_switched_socket`."""
        return without_switched_socket(self.lab, host, script)

    def form(self, manager: str, *workers: str) -> None:
        """Create a swarm as Docker's documentation does."""
        address = self.lab.state.require(manager).address
        self.docker(
            manager, "swarm", "init", "--advertise-addr", address, "--data-path-addr", address
        )
        token = self.docker(manager, "swarm", "join-token", "-q", "worker")
        for worker in workers:
            own = self.lab.state.require(worker).address
            self.docker(
                worker, "swarm", "join", "--token", token, "--listen-addr", f"{own}:2377",
                f"{address}:2377",
            )  # fmt: skip
        self.lab.await_ready(manager, 1 + len(workers))

    def until(self, host: str, words: Sequence[str], wanted: str, seconds: float = 60) -> None:
        """Repeat a command until its output is as wanted."""
        eventually(lambda: self.docker(host, *words), wanted, seconds=seconds)

    def until_served(self, host: str, url: str, content: str, seconds: float = 60) -> None:
        """Wait until a page has this content: servers start after their containers."""
        fetch = ("wget", "-T2", "-t1", "-qO-", url)
        eventually(lambda: self.lab.run(host, *fetch).stdout, content, seconds=seconds)


@contextlib.contextmanager
def docker_lab(purpose: str, *hosts: str, flags=(), settings: str = "") -> Iterator[DockerLab]:
    """Provide hosts that are in no swarm; their engines have the image ``busybox``.

    ``flags`` are for the engines, and ``settings`` is the text of ``daemon.toml``.
    """
    require_engine()
    with clean_lab(purpose) as lab:
        for host in hosts if settings else ():
            lab.state.config(host).parent.mkdir(parents=True)
            lab.state.config(host).write_text(settings)
        lab.build(hosts)
        engines = start_engines(lab, hosts, *flags)
        try:
            for engine in engines.values():
                engine.docker("tag", IMAGE, "busybox")
            yield DockerLab(lab, engines)
        finally:
            destroy_engines(engines.values())
