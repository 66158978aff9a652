"""``swarm lab demo``: shows the main features on a cluster of three hosts, and checks each step."""

from __future__ import annotations

import json
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any, ClassVar, Final, TypeAlias

from rich.console import Console
from rich.markup import escape
from rich.tree import Tree

from swarm.api.overswarm.v1 import local_pb2
from swarm.contract import VNI_OPTION
from swarm.errors import SwarmError
from swarmctl.lab.cluster import Lab
from swarmctl.lab.leftovers import find_leftovers
from swarmctl.lab.processes import TIMEOUT_FACTOR, wait_until

PROGRAM: Final = (sys.executable, "-P", "-m", "swarmctl.lab.workloads")
STEP_TIMEOUT: Final = 30.0
SERVICE_PORT: Final = 8090
TRANSFER_SECONDS: Final = 120.0
"""Maximum duration of the demo's data transfer. It is normally stopped after the restart."""
TRANSFER_RATE: Final = round(20_000_000 / TIMEOUT_FACTOR**2)
"""Rate of the demo's data transfer in bytes per second.

It is lower on slow machines, to leave CPU time for the restart.
"""
TRANSFER_PACKETS: Final = 50
"""Number of packets to wait for before the demo's transfer is considered to be running.

The kernel counts a large offloaded packet as one.
"""

Steps: TypeAlias = Sequence[tuple[str, Callable[[], None]]]


class DemoFailedError(SwarmError):
    """Raised when a step of a demo has an unexpected result."""


class Demo:
    """A demo that runs ``swarm`` commands on a lab's hosts and checks their results."""

    introduction: ClassVar[str] = (
        "This demo connects containers on three hosts. The hosts m1, w1 and w2 are network"
        " namespaces on this\n"
        "machine, each with its own swarm daemon."
    )

    def __init__(self, lab: Lab, console: Console) -> None:
        self.lab = lab
        self.console = console

    @classmethod
    def show(cls, name: str) -> None:
        """Run the demo in a new lab, and remove the lab afterwards.

        Raises:
            DemoFailedError: a step failed, or something was left behind.
        """
        console = Console(highlight=False, soft_wrap=True)
        start = time.monotonic()
        demo = cls(Lab(name), console)
        console.print(demo.introduction)
        try:
            steps = demo.steps()
            for number, (title, step) in enumerate(steps, start=1):
                console.print(f"\n[bold]{number}/{len(steps)} {title}[/]")
                began = time.monotonic()
                step()
                console.print(f"  [green]ok[/] ({time.monotonic() - began:.1f} s)")
        finally:
            demo.close()
        if leftovers := find_leftovers(name):
            raise DemoFailedError("the demo has left something behind: " + "; ".join(leftovers))
        console.print("\nThe hosts were removed, and nothing is left of them on this machine.")
        console.print(f"[bold green]The demo succeeded[/] in {time.monotonic() - start:.0f} s.")

    def close(self) -> None:
        self.lab.down()

    def steps(self) -> Steps:
        return (
            ("Create a swarm of three hosts", self.create_swarm),
            ("Create a network", self.create_network),
            ("Connect containers on different hosts", self.connect_containers),
            ("Keep networks apart", self.isolate_networks),
            ("Run a service on all hosts", self.run_service),
            ("Kill the daemon during a transfer", self.kill_daemon),
            ("Show all nodes and endpoints, then clean up", self.clean_up),
        )

    # Steps

    def create_swarm(self) -> None:
        hosts = self.lab.build(["m1", "w1", "w2"]).hosts
        manager = hosts["m1"].address
        self.swarm("m1", "init", *_address_flags(manager))
        token = self.swarm("m1", "join-token", "-q", "worker", show=False).strip()
        for name in ("w1", "w2"):
            flags = _address_flags(hosts[name].address)
            self.swarm(name, "join", "--token", token, *flags, f"{manager}:2377")
        self.lab.await_ready("m1", 3)
        nodes = self.swarm("m1", "node", "ls")
        self.check(nodes.count("Ready") == 3, "three ready nodes", nodes)

    def create_network(self) -> None:
        self.swarm("m1", "network", "create", "--attachable", "net1")
        networks = self.swarm("m1", "network", "ls")
        self.check("net1" in networks, "net1 in the list", networks)
        network = self.inspect("net1")
        config = network["IPAM"]["Config"][0]
        vni = network["Options"][VNI_OPTION]
        self.say(f"net1 has the subnet {config['Subnet']}, gateway {config['Gateway']}, VNI {vni}")
        self.check(network["Attachable"] is True, "an attachable network")

    def connect_containers(self) -> None:
        self.serve("w1", "web", "net1")
        self.idle("w2", "client", "net1")
        self.await_name("w2", "client", "web")
        before = {host: self.packet_counts(host, "net1") for host in ("w1", "w2")}
        self.fetch("w2", "client", "web")
        for host in ("w1", "w2"):
            received_before, sent_before = before[host]
            received_now, sent_now = self.packet_counts(host, "net1")
            received = received_now - received_before
            sent = sent_now - sent_before
            self.say(f"{host} received {received} and sent {sent} packets through its VXLAN device")
            self.check(min(received, sent) > 0, f"traffic through the VXLAN device of {host}")

    def isolate_networks(self) -> None:
        self.swarm("m1", "network", "create", "closed")
        refused = self.attempt("w2", "process", "run", "--network", "closed", "--", "true")
        self.say(refused.stderr.strip())
        self.check(
            refused.returncode != 0 and "attach" in refused.stderr,
            "an error because the network is not attachable",
            refused.stderr,
        )
        self.swarm("m1", "network", "create", "--attachable", "net2")
        self.serve("w2", "db", "net2")
        address = self.address("w2", "db")
        for target in (address, "db"):
            fetch = (*PROGRAM, "fetch", "--timeout", "1", f"http://{target}:8080/")
            result = self.attempt("w2", "process", "exec", "client", *fetch)
            self.check(
                result.returncode == 1, f"no connection from net1 to {target}", result.stdout
            )
        self.say(f"client is only on net1, so it reaches neither the name db nor {address}")
        self.idle("w1", "both", "net1", "net2")
        for target in ("web", "db"):
            self.await_name("w1", "both", target)
            self.fetch("w1", "both", target)

    def run_service(self) -> None:
        self.publish_service(self.swarm, "--", *PROGRAM, "serve", "8080")

    def publish_service(self, command: Callable[..., str], *what: str) -> None:
        """Run three tasks of a web server, and fetch its page from every host."""
        words = ("--name", "shop", "--replicas", "3", "-p", f"{SERVICE_PORT}:8080", *what)
        command("m1", "service", "create", *words)
        wait_until(
            lambda: "3/3" in self.swarm("m1", "service", "ls", show=False),
            seconds=STEP_TIMEOUT,
            what=lambda: self.swarm("m1", "service", "ps", "--no-trunc", "shop", show=False),
        )
        command("m1", "service", "ps", "shop")
        for host in ("m1", "w1", "w2"):
            url = f"http://{self.lab.state.require(host).address}:{SERVICE_PORT}/"
            page = self.lab.run("m1", *PROGRAM, "fetch", url).stdout.strip()
            self.say(f"{url} answers: {page}")
            self.check("hello from" in page, f"a page at {url}", page)
        command("m1", "service", "rm", "shop")

        def are_tasks_gone() -> bool:
            listings = (self.swarm(host, "endpoints", show=False) for host in ("m1", "w1", "w2"))
            return not any("shop" in listing for listing in listings)

        wait_until(
            are_tasks_gone,
            seconds=STEP_TIMEOUT,
            what="tasks remain after their service was removed",
        )

    def kill_daemon(self) -> None:
        """Kill and restart the daemon of w1 during a transfer from w1 to w2."""
        seconds = ("--seconds", str(TRANSFER_SECONDS * TIMEOUT_FACTOR))
        send = (*PROGRAM, "send", "9000", *seconds, "--rate", str(TRANSFER_RATE))
        self.start("w1", "source", ("net1",), *send)
        self.await_name("w2", "client", "source")
        receive = (*PROGRAM, "receive", "source", "9000", "--timeout", str(10 * TIMEOUT_FACTOR))
        argv, environment = self.lab.argv(
            "w2", ("swarm", "process", "run", "--rm", "--network", "net1", "--", *receive)
        )
        with subprocess.Popen(argv, env=environment, stdout=subprocess.PIPE, text=True) as transfer:
            try:
                self._await_transfer("the transfer did not start")
                pid = self.lab.kill("w1")[0]
                self.say(f"killed the daemon on w1 (pid {pid}) during a transfer from w1 to w2")
                time.sleep(0.5)
                self.lab.start("w1")
                self.say("started the daemon on w1 again")
                self._await_transfer("the transfer did not continue")
                self.swarm("w1", "process", "stop", "--timeout", "60", "source", show=False)
                output, _ = transfer.communicate(timeout=60 * TIMEOUT_FACTOR)
            finally:
                transfer.kill()
        received, digest, pause = output.split()
        sent, expected = self.swarm("w1", "process", "logs", "source", show=False).split()
        self.say(
            f"w2 received {int(received) / 1e6:.0f} of {int(sent) / 1e6:.0f} MB; "
            f"the longest pause was {pause} ms"
        )
        self.check((received, digest) == (sent, expected), "a complete transfer", output)
        self.lab.await_ready("m1", 3)

    def _await_transfer(self, failure: str) -> None:
        """Wait until the packet counters on w1 show that the transfer is making progress."""

        def sent() -> int:
            return self.packet_counts("w1", "net1")[1]

        wait_until(lambda: sent() > 0, seconds=STEP_TIMEOUT, what=failure)
        before = sent()
        wait_until(lambda: sent() - before > TRANSFER_PACKETS, seconds=STEP_TIMEOUT, what=failure)

    def clean_up(self) -> None:
        self.console.print(self.tree())
        self.swarm("w1", "process", "rm", "-f", "web", "both", "source")
        self.swarm("w2", "process", "rm", "-f", "client", "db")

        def are_endpoints_gone() -> bool:
            return not any(self.json_lines(host, "endpoints") for host in ("w1", "w2"))

        wait_until(
            are_endpoints_gone,
            seconds=STEP_TIMEOUT,
            what="there are still endpoints after all containers were removed",
        )
        self.swarm("m1", "network", "rm", "net1", "net2", "closed")
        networks = self.swarm("m1", "network", "ls", "--format", "{{.Name}}", show=False).split()
        self.check(networks == ["ingress"], "only the ingress network", str(networks))

    # Queries

    def tree(self) -> Tree:
        """Return the nodes, their networks and endpoints as a tree."""
        nodes = self.json_lines("m1", "node", "ls")
        tree = Tree(f"[bold]swarm with {len(nodes)} nodes[/]")
        for node in nodes:
            role = node["ManagerStatus"] or "Worker"
            branch = tree.add(
                f"{node['Hostname']} [dim]{role.lower()}, {node['Status'].lower()}[/]"
            )
            local = [row for row in self.json_lines(node["Hostname"], "endpoints") if row["Local"]]
            for network in sorted({row["Network"] for row in local}):
                leaves = branch.add(network)
                for row in local:
                    if row["Network"] == network:
                        leaves.add(f"{row['Name']}  {row['Address']}  {row['Mac']}")
            if not local:
                branch.add("[dim]no endpoints[/]")
        return tree

    def address(self, host: str, container: str) -> str:
        """Return the first address of a container."""
        with self.lab.client(host) as client:
            request = local_pb2.ListContainersRequest(all=True, container=container)
            details = client.local.ListContainers(request).containers[0]
        return details.endpoints[0].addresses[0].split("/")[0]

    def packet_counts(self, host: str, network: str) -> tuple[int, int]:
        """Return the (received, sent) packet counts of a network's VXLAN device."""
        local = self.local_network(host, network)
        return local.rx_packets, local.tx_packets

    def local_network(self, host: str, network: str) -> local_pb2.LocalNetwork:
        """Return a host's counters for a network. They are zero if the host does not use it."""
        with self.lab.client(host) as client:
            answer = client.local.ListLocalNetworks(local_pb2.ListLocalNetworksRequest())
        for local in answer.networks:
            if local.network.spec.annotations.name == network:
                return local
        return local_pb2.LocalNetwork()

    def inspect(self, network: str) -> dict[str, Any]:
        networks: list[dict[str, Any]] = json.loads(
            self.swarm("m1", "network", "inspect", network, show=False)
        )
        return networks[0]

    def json_lines(self, host: str, *words: str) -> list[dict[str, Any]]:
        """Run a ``swarm`` list command and return its rows as parsed JSON."""
        text = self.swarm(host, *words, "--format", "json", show=False)
        return [json.loads(line) for line in text.splitlines()]

    def await_name(self, host: str, container: str, name: str) -> None:
        """Wait until a container can resolve a name, which is distributed by gossip."""
        resolve = ("swarm", "process", "exec", container, *PROGRAM, "resolve", name)
        wait_until(
            lambda: self.lab.run(host, *resolve).returncode == 0,
            seconds=STEP_TIMEOUT,
            what=f"{container} cannot resolve {name}",
        )

    # Commands

    def swarm(self, host: str, *words: str, show: bool = True) -> str:
        """Run a ``swarm`` command and return its output. With ``show``, also print both.

        Raises:
            DemoFailedError: the command failed.
        """
        result = self.attempt(host, *words) if show else self.lab.run(host, "swarm", *words)
        if result.returncode != 0:
            raise DemoFailedError(
                f"'swarm {shlex.join(words)}' failed on {host} with exit code {result.returncode}: "
                f"{result.stderr.strip() or result.stdout.strip()}"
            )
        if show:
            self.print_output(result.stdout)
        return result.stdout

    def attempt(self, host: str, *words: str) -> subprocess.CompletedProcess[str]:
        """Run a ``swarm`` command that may fail."""
        command = shlex.join(words).replace(shlex.join(PROGRAM), "demo-program")
        self.console.print(f"  [cyan]{host}$[/] swarm {escape(command)}")
        return self.lab.run(host, "swarm", *words)

    def print_output(self, text: str) -> None:
        for line in text.splitlines():
            self.console.print(f"    {escape(line)}", style="dim")

    def start(self, host: str, name: str, networks: Sequence[str], *argv: str) -> None:
        """Start a container in the background."""
        flags = []
        for network in networks:
            flags += ["--network", network]
        self.swarm(host, "process", "run", "-d", "--name", name, *flags, "--", *argv)

    def serve(self, host: str, name: str, *networks: str) -> None:
        """Start a container with a web server."""
        self.start(host, name, networks, *PROGRAM, "serve", "8080")

    def idle(self, host: str, name: str, *networks: str) -> None:
        """Start a container that does nothing."""
        self.start(host, name, networks, "sleep", "3600")

    def fetch(self, host: str, container: str, target: str) -> None:
        """Fetch the page of another container by its name."""
        page = self.swarm(
            host, "process", "exec", container, *PROGRAM, "fetch", f"http://{target}:8080/"
        )
        self.check(page.startswith("hello from"), f"the page of {target}", page)

    def say(self, text: str) -> None:
        self.console.print(f"  {escape(text)}")

    def check(self, condition: bool, expected: str, actual: str = "") -> None:
        """Raise DemoFailedError if the condition is false."""
        if not condition:
            detail = f", but got: {actual.strip()}" if actual else ""
            raise DemoFailedError(f"expected {expected}{detail}")


def _address_flags(address: str) -> tuple[str, ...]:
    flags = ("--advertise-addr", address, "--data-path-addr", address)
    return (*flags, "--listen-addr", f"{address}:2377")
