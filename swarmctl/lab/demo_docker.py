"""``swarm lab demo-docker``: shows our nodes and stock Docker engines in the same cluster."""

from __future__ import annotations

import json
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from rich.console import Console
from rich.markup import escape

from swarmctl.lab import podman
from swarmctl.lab.cluster import Lab
from swarmctl.lab.demo import PROGRAM, STEP_TIMEOUT, Demo, DemoFailedError, Steps
from swarmctl.lab.engine import (
    IMAGE,
    DockerEngine,
    destroy_engines,
    require_engine,
    start_engines,
)
from swarmctl.lab.processes import wait_until

SWARM_MODE: Final = ("d1", "d2")
"""Hosts with an engine in swarm mode, and without our daemon."""

SERVER: Final = ("httpd", "-f", "-p", "8080", "-h", "/www")
SERVICE: Final = ("--detach", "--no-resolve-image", "--stop-grace-period", "1s", IMAGE, *SERVER)

PINGS: Final = 30
"""Number of pings sent, at five per second, while a process is killed and restarted."""


class EngineDemo(Demo):
    """A demo whose hosts run Docker engines."""

    def __init__(self, lab: Lab, console: Console) -> None:
        super().__init__(lab, console)
        require_engine()
        self._engines: dict[str, DockerEngine] = {}

    def close(self) -> None:
        destroy_engines(self._engines.values())
        super().close()


class DockerDemo(EngineDemo):
    introduction = (
        "This demo connects the containers of stock Docker engines. The hosts are network"
        " namespaces on this machine:\n"
        "m1, w1 and w2 run a swarm daemon and a Docker engine, d1 and d2 only an engine."
    )

    def steps(self) -> Steps:
        return (
            ("Create a swarm of three hosts with Docker engines", self.create_swarm),
            ("Connect the containers of two engines", self.connect_engines),
            ("Run a service from an image on all hosts", self.run_service),
            ("Kill a host's daemon and its engine", self.kill_engine),
            ("Two engines in swarm mode join the swarm", self.engines_join),
            ("Connect their containers with ours", self.connect_containers),
            ("Kill the manager", self.kill_manager),
            ("A Docker engine leaves and creates a swarm of its own", self.engine_creates_swarm),
            ("A swarm daemon joins Docker's swarm", self.join_engine),
        )

    # Steps

    def create_swarm(self) -> None:
        hosts = ("m1", "w1", "w2")
        self.lab.build(hosts)
        self._engines = start_engines(self.lab, hosts, "--live-restore")
        address = self._engines["m1"].address
        self.docker("m1", "swarm", "init", "--advertise-addr", address, show=False)
        token = self.docker("m1", "swarm", "join-token", "-q", "worker", show=False).strip()
        for host in hosts[1:]:
            self.docker(host, "swarm", "join", "--token", token, f"{address}:2377")
        self.lab.await_ready("m1", 3)
        nodes = self.docker("m1", "node", "ls")
        self.check(nodes.count("Ready") == 3, "three ready nodes", nodes)
        self.say(f"each of them runs Docker {self._engines['m1'].version()}")

    def connect_engines(self) -> None:
        self.docker("m1", "network", "create", "-d", "overlay", "--attachable", "blue")
        server = ("httpd", "-f", "-p", "80", "-h", "/www")
        flags = ("-d", "--name", "web", "--network", "blue", "-p", "8080:80")
        self.docker("w1", "run", *flags, IMAGE, *server, show=False)
        self.run_container("w2", "client", "blue", "sleep", "600")
        page = self.docker("w2", "exec", "client", "wget", "-qO-", "http://web/")
        self.check(page == "hello from docker\n", "the page of web", page)
        url = f"http://{self._engines['w1'].address}:8080/"
        page = self.lab.run("m1", *PROGRAM, "fetch", url).stdout
        self.say(f"its published port answers m1, too: {page.strip()}")
        self.check(page == "hello from docker\n", f"a page at {url}", page)
        if podman.is_installed():
            podman.load_image(self.lab.state, "m1")
            command = (
                "podman",
                "run",
                "--rm",
                "--network",
                "blue",
                IMAGE,
                "wget",
                "-qO-",
                "http://web/",
            )
            self.console.print(f"  [magenta]m1$[/] {' '.join(command)}")
            result = self.lab.run("m1", *command)
            self.print_output(result.stdout)
            self.check(result.stdout == page, "the same page for Podman", result.stderr)

    def run_service(self) -> None:
        self.publish_service(self.docker, *SERVICE)

    def kill_engine(self) -> None:
        engine = self._engines["w1"]
        with self.pings("w2", ("exec", "client"), "web"):
            self.lab.kill("w1")
            engine.stop(signal.SIGKILL)
            self.say("killed both on w1 while a container on w2 pings web")
            self.lab.start("w1")
            engine.start("--live-restore")
            self.say("started both again")
        self.docker("w1", "rm", "-f", "web", show=False)
        self.docker("w2", "rm", "-f", "client", show=False)

    def engines_join(self) -> None:
        token = self.lab.tokens("m1")["worker"]
        manager = f"{self.lab.state.require('m1').address}:2377"
        for name in SWARM_MODE:
            self.lab.add_bare(name)
        self._engines |= start_engines(self.lab, SWARM_MODE)
        for name in SWARM_MODE:
            self.docker(name, "swarm", "join", "--token", token, manager)
        self.lab.await_ready("m1", 5)
        nodes = self.docker("m1", "node", "ls")
        self.check(nodes.count("Ready") == 5, "five ready nodes", nodes)

    def connect_containers(self) -> None:
        self.docker("m1", "network", "create", "-d", "overlay", "--attachable", "net1")
        self.run_container("w1", "web1", "net1", *SERVER)
        self.run_container("d1", "web2", "net1", *SERVER)
        self.run_container("d2", "client", "net1", "sleep", "600")
        self.ping_and_fetch("d1", "web2", "web1")
        self.ping_and_fetch("w1", "web1", "web2")
        self.ping_and_fetch("d2", "client", "web2")

    def kill_manager(self) -> None:
        with self.pings("d1", ("exec", "web2"), "web1"):
            pid = self.lab.kill("m1", manager_only=True)[0]
            self.say(f"killed the only manager (pid {pid}) while d1 pings w1")
            self.lab.await_ready("m1", 5)
        self.docker("m1", "node", "ls")
        self.run_container("d2", "client2", "net1", "sleep", "600")
        self.ping_and_fetch("d2", "client2", "web1")

    def engine_creates_swarm(self) -> None:
        self.docker("d2", "rm", "-f", "client", "client2", show=False)
        self.docker("d2", "swarm", "leave")
        self.docker("d2", "swarm", "init", "--advertise-addr", self._engines["d2"].address)
        self.docker("d2", "network", "create", "-d", "overlay", "--attachable", "dockernet")

    def join_engine(self) -> None:
        self.docker("w2", "swarm", "leave")
        token = self.docker("d2", "swarm", "join-token", "-q", "worker", show=False).strip()
        address = self.lab.state.require("w2").address
        manager = f"{self._engines['d2'].address}:2377"
        self.docker("w2", "swarm", "join", "--advertise-addr", address, "--token", token, manager)

        def are_ready() -> bool:
            lines = self._engines["d2"].docker("node", "ls", "--format", "{{json .}}").splitlines()
            return [json.loads(line)["Status"] for line in lines] == ["Ready"] * 2

        wait_until(are_ready, seconds=STEP_TIMEOUT, what="not all nodes became ready")
        self.docker("d2", "node", "ls")
        # Docker's virtual addresses need IPVS, which some kernels lack.
        flags = ("--name", "web1", "--network", "dockernet", "--endpoint-mode", "dnsrr")
        place = ("--constraint", "node.hostname==w2")
        self.docker("d2", "service", "create", *flags, *place, *SERVICE)
        self.run_container("d2", "web2", "dockernet", *SERVER)
        self.ping_and_fetch("d2", "web2", "web1")
        task = self.docker("w2", "ps", "--latest", "--format", "{{.Names}}").strip()
        self.ping_and_fetch("w2", task, "web2")

    # Commands

    @contextmanager
    def pings(self, host: str, run: tuple[str, ...], target: str) -> Iterator[None]:
        """Ping ``target`` while the block runs, and check that no packet is lost.

        ``run`` holds the docker arguments that select the container, such as ``("exec",
        "client")``.
        """
        engine = f"unix://{self._engines[host].socket}"
        ping = ("ping", "-q", "-c", str(PINGS), "-i", "0.2", target)
        with subprocess.Popen(
            ["docker", "-H", engine, *run, *ping], stdout=subprocess.PIPE, text=True
        ) as pings:
            try:
                yield
                output, _ = pings.communicate(timeout=60)
            finally:
                pings.kill()
        summary = next((line for line in output.splitlines() if "transmitted" in line), output)
        self.say(f"result of ping: {summary}")
        self.check(f"{PINGS} packets received" in summary, "no lost packets", summary)

    def docker(self, host: str, *words: str, show: bool = True) -> str:
        """Run a ``docker`` command and return its output.

        Raises:
            DemoFailedError: the command failed.
        """
        self.console.print(f"  [magenta]{host}$[/] docker {escape(' '.join(words))}")
        result = self.lab.run(host, "docker", *words)
        if result.returncode:
            raise DemoFailedError(result.stderr.strip())
        if show:
            self.print_output(result.stdout)
        return result.stdout

    def run_container(self, host: str, name: str, network: str, *argv: str) -> None:
        """Start a container on a Docker engine."""
        flags = ("-d", "--stop-timeout", "1", "--name", name, "--network", network)
        self.docker(host, "run", *flags, IMAGE, *argv, show=False)

    def ping_and_fetch(self, host: str, container: str, target: str) -> None:
        """Ping another container by name and fetch its page."""
        output = ""

        def is_answered() -> bool:
            nonlocal output
            result = self._engines[host].attempt("exec", container, "ping", "-c1", "-W1", target)
            output = result.stdout + result.stderr
            return result.returncode == 0

        wait_until(is_answered, seconds=STEP_TIMEOUT, what=lambda: f"no answer: {output}")
        page = self.docker(host, "exec", container, "wget", "-qO-", f"http://{target}:8080/")
        self.check(page.startswith("hello from"), f"the page of {target}", page)
        answer = next((line for line in output.splitlines() if "bytes from" in line), "")
        self.say(f"{container} on {host} reaches {target}: {answer}")
