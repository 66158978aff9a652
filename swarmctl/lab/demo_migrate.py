"""``swarm lab demo-migrate``: takes over a Docker swarm and moves one node to our agent."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from rich.markup import escape

from swarmctl.lab.demo import DemoFailedError, Steps
from swarmctl.lab.demo_docker import SERVICE, EngineDemo
from swarmctl.lab.engine import IMAGE, DockerEngine, start_engines
from swarmctl.lab.processes import wait_until

HOSTS: Final = ("m1", "m2", "m3")
STEP_TIMEOUT: Final = 180.0


class MigrateDemo(EngineDemo):
    introduction = (
        "This demo takes over a running Docker swarm. Its hosts m1, m2 and m3 are network"
        " namespaces on this machine,\n"
        "each with a stock Docker engine and an idle swarm daemon."
    )

    def steps(self) -> Steps:
        return (
            ("Create a Docker swarm with three managers", self.create_swarm),
            ("Run a service with a secret on it", self.run_service),
            ("Check whether it can be taken over", self.check_swarm),
            ("Take it over while containers exchange packets", self.take_over),
            ("Scale the service with the new manager", self.scale),
            ("Move a node to the swarm daemon", self.move_node),
        )

    # Steps

    def create_swarm(self) -> None:
        self.lab.build(HOSTS)
        self._engines = start_engines(self.lab, HOSTS)
        first = self._engines["m1"]
        self.docker(
            "m1", "swarm", "init", "--advertise-addr", first.address, "--availability", "drain"
        )
        token = first.docker("swarm", "join-token", "-q", "manager").strip()
        for host in HOSTS[1:]:
            self.docker(host, "swarm", "join", "--token", token, f"{first.address}:2377")
        self.print_output(self.docker("m1", "node", "ls"))

    def run_service(self) -> None:
        secret = self._engines["m1"].folder / "password"
        secret.write_text("correct horse")
        self.docker("m1", "secret", "create", "password", str(secret))
        self.docker("m1", "network", "create", "-d", "overlay", "--attachable", "blue")
        # Docker's virtual addresses need IPVS, which some kernels lack.
        flags = ("--network", "blue", "--secret", "password", "--endpoint-mode", "dnsrr")
        self.docker("m1", "service", "create", "--name", "web", "--replicas", "2", *flags, *SERVICE)
        for host in HOSTS[1:]:
            run = ("run", "-d", "--stop-timeout", "1", "--name", f"on-{host}", "--network", "blue")
            self.docker(host, *run, IMAGE, "sleep", "3600")
        self.await_replicas(2)

    def check_swarm(self) -> None:
        self.swarm("m1", "migrate", "check")

    def take_over(self) -> None:
        before = self.containers()
        self.await_ping()
        with lossless_ping(self._engines["m2"], "on-m2", "on-m3") as answers:
            self.migrate("m1")
        self.say(f"meanwhile on-m2 pinged on-m3 {len(answers)} times without packet loss")
        self.check(self.containers() == before, "the same containers", str(self.containers()))
        self.say(f"none of the {len(before)} containers has restarted")
        self.swarm("m1", "node", "ls")

    def scale(self) -> None:
        before = self.containers()
        self.swarm("m1", "service", "scale", "--detach", "web=3")
        self.await_replicas(3)
        ((host, name, _),) = self.containers() - before
        text = self.docker(host, "exec", name, "cat", "/run/secrets/password")
        self.check(text == "correct horse", "the secret", text)
        self.say(f"the new task has the secret that Docker had stored: {text}")

    def move_node(self) -> None:
        self.migrate("m3")
        self.await_replicas(3)
        self.await_ping()
        self.say("on-m2, on an engine in swarm mode, reaches on-m3, now on the swarm daemon")
        self.swarm("m1", "node", "ls")

    # Commands

    def docker(self, host: str, *words: str) -> str:
        """Run a ``docker`` command on a host's engine and return its output."""
        self.console.print(f"  [magenta]{host}$[/] docker {escape(' '.join(words))}")
        return self._engines[host].docker(*words)

    def migrate(self, host: str) -> None:
        self.console.print(f"  [cyan]{host}$[/] swarm migrate")
        result = self.lab.run(host, "swarm", "migrate", timeout=STEP_TIMEOUT)
        self.print_output(result.stderr + result.stdout)
        if result.returncode:
            raise DemoFailedError(f"'swarm migrate' failed on {host}")

    def containers(self) -> set[tuple[str, str, str]]:
        """Return (host, name, start time) for each running container."""
        running = set()
        for host, engine in self._engines.items():
            ids = engine.docker("ps", "-q").split()
            if not ids:
                continue
            for container in json.loads(engine.attempt("inspect", *ids).stdout):
                running.add((host, container["Name"].lstrip("/"), container["State"]["StartedAt"]))
        return running

    def await_replicas(self, count: int) -> None:
        def has_all_replicas() -> bool:
            replicas = [name for _, name, _ in self.containers() if name.startswith("web.")]
            return len(replicas) == count

        wait_until(
            has_all_replicas, seconds=STEP_TIMEOUT, what=f"web does not have {count} replicas"
        )

    def await_ping(self) -> None:
        ping = ("exec", "on-m2", "ping", "-c1", "-W1", "on-m3")
        wait_until(
            lambda: self._engines["m2"].attempt(*ping).returncode == 0,
            seconds=STEP_TIMEOUT,
            what="on-m2 cannot reach on-m3",
        )


@contextmanager
def lossless_ping(engine: DockerEngine, container: str, target: str) -> Iterator[list[int]]:
    """Ping ten times a second while the block runs, and check that no packet is lost.

    Afterwards, the yielded list holds the sequence numbers of the replies.

    Raises:
        DemoFailedError: a packet was lost.
    """
    ping = ("exec", container, "sh", "-c", 'echo $$; exec ping -i 0.1 "$0"', target)
    answers: list[int] = []
    with subprocess.Popen(
        ["docker", "-H", f"unix://{engine.socket}", *ping], stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None  # noqa: S101  # it is a pipe
        try:
            pid = int(process.stdout.readline())
            yield answers
            engine.docker("exec", container, "sh", "-c", f"kill -INT {pid}")
            output = process.stdout.read()
        finally:
            process.kill()
    answers += map(int, re.findall(r"seq=(\d+)", output))
    sent = re.search(r"(\d+) packets transmitted", output)
    # Ignore the last ping, which may still be in flight.
    if not sent or not answers or set(range(int(sent[1]) - 1)) - set(answers):
        raise DemoFailedError(f"packets were lost: {output[-200:].strip()}")
