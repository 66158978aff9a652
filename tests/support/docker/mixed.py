"""Clusters of our daemons and stock Docker engines, and what every test does with them."""

from __future__ import annotations

import base64
import json
import os
import re
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

from support.lab.cluster import PROGRAM, Cluster, await_listener
from support.lab.labs import clean_lab
from support.waiting import eventually, wait_until
from swarm.api.docker.swarmkit import control_pb2, objects_pb2
from swarm.api.networkdb.endpoint_pb2 import EndpointRecord
from swarm.api.networkdb.peer_pb2 import PeerRecord
from swarm.api.overswarm.v1 import local_pb2
from swarm.errors import HostError, SwarmError
from swarm.linux.netns import in_netns
from swarmctl.lab.cluster import Lab
from swarmctl.lab.engine import (
    BUSYBOX,
    DIAGNOSTIC_PORT,
    IMAGE,
    DockerEngine,
    destroy_engines,
    missing_programs,
    start_engines,
)

GOSSIP_SECONDS = 90
"""If gossip loses a message, the next bulk sync is 30 s away.

Finding a dead node takes up to 35 s.
"""
READY_SECONDS = 60
PROBE_SECONDS = 10


def require_engine() -> None:
    """Skip the test if no Docker engine is installed."""
    if lacking := missing_programs():
        pytest.skip(
            f"no Docker engine: {', '.join(lacking)} missing; run deploy/packages.sh engine"
        )


@contextmanager
def engine_lab(purpose: str) -> Iterator[Lab]:
    """A lab for engines, where they can be installed."""
    require_engine()
    with clean_lab(purpose) as lab:
        yield lab


@contextmanager
def engines_in(
    lab: Lab, hosts: tuple[str, ...], folder: Path, program: str = "dockerd"
) -> Iterator[dict[str, DockerEngine]]:
    """Engines on new bare hosts of a lab, started at the same time; nothing of them stays."""
    for host in hosts:
        lab.add_bare(host)
    engines = start_engines(lab, hosts, folder=folder, program=program)
    try:
        yield engines
    finally:
        destroy_engines(engines.values())


@dataclass(frozen=True, slots=True, kw_only=True, order=True)
class Row:
    """One endpoint of a network as a node's tables have it; what every node must agree on.

    ``name`` and ``names`` are empty where there is a peer record only (a balancer's).
    """

    key: str
    name: str
    address: str
    mac: str
    vtep: str
    owner: str


@dataclass(slots=True)
class Mixed:
    """Our cluster with engines in it (or the other way round)."""

    cluster: Cluster
    engines: dict[str, DockerEngine]
    made: list[tuple[str, str]] = field(default_factory=list)
    """Containers to remove after the test: host, name."""
    has_dockers_managers: bool = False

    def __getitem__(self, host: str) -> DockerEngine:
        return self.engines[host]

    # -- containers on either side ------------------------------------------------------------

    def run(
        self, host: str, name: str, network: str, *argv: str, flags: tuple[str, ...] = ()
    ) -> str:
        """Start a container on ``host``, whoever runs there; its address on ``network``."""
        self.made.append((host, name))
        if host in self.engines:
            self.attach(
                host, "run", "-d", "--stop-timeout", "1", "--name", name, "--network",
                network, *flags, IMAGE, *argv, undo=("rm", "--force", name)
            )  # fmt: skip
        else:
            self.cluster.swarm(
                host, "process", "run", "-d", "--name", name, "--network", network, *flags,
                "--", *argv,
            )  # fmt: skip
        return self.address(host, name, network)

    def attach(self, host: str, *words: str, undo: tuple[str, ...] = ()) -> None:
        """Run a docker command that attaches a container to an overlay network.

        With Docker's own managers, a busy engine sometimes waits in vain for the attachment. The
        command is then repeated, after ``undo``. Our managers get no second chance.
        """
        engine = self.engines[host]
        for _ in range(2 if self.has_dockers_managers else 0):
            try:
                engine.docker(*words)
            except HostError as error:
                if "attaching to network failed" not in str(error):
                    raise
                if undo:
                    engine.docker(*undo)
            else:
                return
        engine.docker(*words)

    def idle(self, host: str, name: str, network: str, flags: tuple[str, ...] = ()) -> str:
        """Start a container that only keeps its place."""
        return self.run(host, name, network, "sleep", "1000", flags=flags)

    def serve(self, host: str, name: str, network: str, flags: tuple[str, ...] = ()) -> str:
        """Start a web server on port 8080, and wait until it listens."""
        httpd = ("httpd", "-f", "-p", "8080", "-h", "/www")
        argv = httpd if host in self.engines else (*PROGRAM, "serve", "8080")
        address = self.run(host, name, network, *argv, flags=flags)
        self.await_listener(host, name, 8080)
        return address

    def await_listener(self, host: str, container: str, port: int) -> None:
        await_listener(self.process_directory(host, container), port)

    def address(self, host: str, name: str, network: str) -> str:
        """The address of a container on a network, as its own host says."""
        if host in self.engines:
            shown = json.loads(self.engines[host].docker("inspect", name))[0]
            return str(shown["NetworkSettings"]["Networks"][network]["IPAddress"])
        with self.cluster.lab.client(host) as client:
            answer = client.local.ListContainers(
                local_pb2.ListContainersRequest(all=True, container=name)
            )
        endpoints = {each.network_name: each for each in answer.containers[0].endpoints}
        return endpoints[network].addresses[0].split("/")[0]

    def execute(self, host: str, container: str, *argv: str) -> subprocess.CompletedProcess[str]:
        """Run a command inside a container."""
        if host in self.engines:
            return self.engines[host].attempt("exec", container, *argv)
        return self.cluster.attempt(host, "process", "exec", container, *argv)

    def program(self, host: str, container: str, *words: str) -> subprocess.CompletedProcess[str]:
        """Run one of our programs in the network of a container.

        Names do not resolve on engines there.
        """
        if host in self.engines:
            return self.engines[host].run_in(container, *PROGRAM, *words)
        return self.cluster.attempt(host, "process", "exec", container, *PROGRAM, *words)

    def remove(self, host: str, name: str) -> None:
        """Remove a container by force; one that is gone already is fine."""
        if host in self.engines:
            if self.engines[host].running:
                self.engines[host].attempt("rm", "-f", name)
        else:
            self.cluster.attempt(host, "process", "rm", "-f", name)
        self.made = [entry for entry in self.made if entry != (host, name)]

    def clear(self) -> None:
        """Remove every container that :meth:`run` made, on all hosts at once."""
        names: dict[str, list[str]] = {}
        for host, name in self.made:
            names.setdefault(host, []).append(name)
        self.made = []
        with ThreadPoolExecutor() as pool:
            list(pool.map(self._remove_all, names.items()))

    def _remove_all(self, entry: tuple[str, list[str]]) -> None:
        host, names = entry
        if host not in self.engines:
            self.cluster.attempt(host, "process", "rm", "-f", *names)
        elif self.engines[host].running:
            self.engines[host].attempt("rm", "-f", *names)

    # -- reaching -----------------------------------------------------------------------------

    def process_directory(self, host: str, container: str) -> Path:
        """The ``/proc`` directory of a running container."""
        if host in self.engines:
            directory = self.engines[host].process_directory(container)
        else:
            directory = self.cluster.process_directory(host, container)
        assert directory.exists(), f"{container} on {host} is not running"
        return directory

    def busybox(
        self, host: str, container: str, *argv: str, seconds: float = PROBE_SECONDS
    ) -> subprocess.CompletedProcess[str]:
        """Run busybox with a container's network and name server, more cheaply than ``exec``."""
        directory = self.process_directory(host, container)
        enter = ("nsenter", f"--mount={directory}/ns/mnt", f"--net={directory}/ns/net")
        # wget's own option for a timeout crashes it.
        command = ["timeout", "--verbose", str(seconds), *enter, str(BUSYBOX), *argv]
        return subprocess.run(
            command, env={"PATH": os.defpath}, capture_output=True, text=True, check=False
        )

    def pings(self, host: str, container: str, target: str) -> bool:
        """Whether a ping by name (or address) is answered."""
        return self.busybox(host, container, "ping", "-c", "1", "-W", "1", target).returncode == 0

    def page(self, host: str, container: str, url: str) -> str:
        """The page, fetched from inside a container; the error when it cannot be had."""
        result = self.busybox(host, container, "wget", "-qO-", url)
        return result.stdout if result.returncode == 0 else result.stderr

    def eventually_pings(self, host: str, container: str, target: str) -> None:
        """Ping until it is answered."""
        wait_until(
            lambda: self.pings(host, container, target),
            seconds=GOSSIP_SECONDS,
            what=lambda: f"{container} on {host} does not reach {target}",
        )

    def eventually_echoes(self, host: str, container: str, target: str, port: str) -> None:
        """Poll an echo server until it answers, since it listens only after it is attached."""
        said: list[str] = []

        def answered() -> bool:
            result = self.program(host, container, "probe", target, port, "--size", "1")
            said.append(result.stderr)
            return result.returncode == 0

        wait_until(answered, seconds=GOSSIP_SECONDS, what=lambda: said[-1])

    @contextmanager
    def lossless_ping(self, host: str, container: str, address: str) -> Iterator[None]:
        """Ping ten times a second throughout the block; every request must be answered."""
        netns = self.process_directory(host, container) / "ns/net"
        ping = ["nsenter", f"--net={netns}", "ping", "-n", "-i", "0.1", address]
        with (
            tempfile.NamedTemporaryFile() as output,
            subprocess.Popen(ping, stdout=output) as process,
        ):

            def answers() -> list[int]:
                text = Path(output.name).read_text(encoding="ascii")
                return [int(each) for each in re.findall(r"bytes from .* icmp_seq=(\d+) ", text)]

            try:
                eventually(answers, bool, seconds=GOSSIP_SECONDS)
                yield
                count = len(answers())
                seen = eventually(answers, lambda now: len(now) > count + 1, seconds=GOSSIP_SECONDS)
            finally:
                process.kill()
        lost = sorted(set(range(1, max(seen))) - set(seen))
        assert not lost, f"of {max(seen)} pings, these were not answered: {lost}"

    def addresses(self, host: str, container: str, name: str) -> set[str]:
        """The IPv4 addresses of a name inside a container."""
        answer = self.busybox(host, container, "nslookup", "-type=a", name, "127.0.0.11")
        return set(re.findall(r"^Address: ([\d.]+)$", answer.stdout, re.MULTILINE))

    def resolves(self, host: str, container: str, name: str) -> bool:
        """Whether a name has an address inside a container."""
        return bool(self.addresses(host, container, name))

    # -- managers -----------------------------------------------------------------------------

    def nodes(self, manager: str = "m1") -> dict[str, objects_pb2.Node]:
        """The nodes by host name, as our manager has them; the newest of those with one name."""
        with self.cluster.lab.client(manager) as client:
            found = client.control.ListNodes(control_pb2.ListNodesRequest(), timeout=10).nodes
        ordered = sorted(found, key=lambda node: node.meta.created_at.ToNanoseconds())
        return {node.description.hostname: node for node in ordered}

    def tasks(self, network: str) -> list[objects_pb2.Task]:
        """The attachment tasks of a network."""
        with self.cluster.lab.client("m1") as client:
            found = client.control.ListTasks(control_pb2.ListTasksRequest(), timeout=10).tasks
        return [
            task
            for task in found
            if any(each.network.spec.annotations.name == network for each in task.networks)
        ]

    def await_state(self, host: str, state: int, manager: str = "m1") -> None:
        """Wait until our manager sees a node in a state."""
        seen: dict[str, int] = {}

        def reached() -> bool:
            nodes = self.nodes(manager).items()
            seen.update({name: int(node.status.state) for name, node in nodes})
            return seen.get(host) == state

        wait_until(reached, seconds=READY_SECONDS, what=lambda: f"{host} is not {state}: {seen}")

    def sessions(self, node_id: str) -> int:
        """How many sessions a node has opened at our manager so far."""
        count = 0
        for line in self.cluster.lab.state.log("m1").read_text().splitlines():
            if '"session.opened"' in line and node_id in line and '"component"' not in line:
                count += 1
        return count

    # -- gossip tables ------------------------------------------------------------------------

    def diagnose(self, host: str, path: str) -> str:
        """What the engine's diagnostic server says."""
        if not self._get(host, "ready"):
            self.engines[host].signal(signal.SIGHUP)  # it listens only after a reload
            wait_until(
                lambda: bool(self._get(host, "ready")),
                seconds=20,
                what=f"the diagnostic server of {host} does not answer",
            )
        return self._get(host, path)

    def _get(self, host: str, path: str) -> str:
        with closing(HTTPConnection("127.0.0.1", DIAGNOSTIC_PORT, timeout=20)) as connection:
            try:
                with in_netns(self.cluster.lab.state.netns(host)):
                    connection.connect()
            except ConnectionRefusedError:
                return ""
            connection.request("GET", f"/{path}")
            return connection.getresponse().read().decode()

    def _entries(self, host: str, table: str, network_id: str) -> dict[str, tuple[str, bytes]]:
        text = self.diagnose(host, f"gettable?nid={network_id}&tname={table}&json")
        found: dict[str, Any] = json.loads(text)
        return {
            entry["key"]: (entry["owner"], base64.b64decode(entry["value"]))
            for entry in found["details"].get("entries") or ()
        }

    def engine_table(self, host: str, network_id: str) -> list[Row]:
        """A network's endpoints as an engine's gossip tables have them, own ones included."""
        names = {
            key: EndpointRecord.FromString(value)
            for key, (_, value) in self._entries(host, "endpoint_table", network_id).items()
        }
        rows = []
        for key, (owner, value) in self._entries(host, "overlay_peer_table", network_id).items():
            peer = PeerRecord.FromString(value)
            record = names.pop(key, EndpointRecord())
            rows.append(
                Row(
                    key=key, name=record.name, address=peer.endpoint_ip.split("/")[0],
                    mac=peer.endpoint_mac,
                    vtep=peer.tunnel_endpoint_ip, owner=owner,
                )
            )  # fmt: skip
        # A name without its peer record would be an address that nobody can reach.
        rows += [
            Row(key=key, name=record.name, address=record.endpoint_ip, mac="", vtep="", owner="")
            for key, record in names.items()
        ]
        return sorted(rows)

    def our_table(self, host: str, network_id: str) -> list[Row]:
        """A network's endpoints as our daemon on ``host`` has them, own ones included.

        The ways to a node that died without a word are kept for a while, in case only its agent
        died; they are no part of the gossip tables and left out here.
        """
        with self.cluster.lab.client(host) as client:
            known = client.local.ListEndpoints(local_pb2.ListEndpointsRequest(), timeout=10)
            status = client.local.GossipStatus(local_pb2.GossipStatusRequest(), timeout=10)
        own = status.self_name
        dead = {member.name for member in status.members if member.state == "dead"}
        vtep = self.cluster.lab.state.require(host).address
        rows = [
            Row(
                key=each.endpoint_id, name=each.container_name,
                address=each.addresses[0].split("/")[0],
                mac=each.mac, vtep=vtep, owner=own,
            )
            for each in known.local
            if each.network_id == network_id
        ]  # fmt: skip
        rows += [
            Row(
                key=each.endpoint_id, name=each.name,
                address=each.address.split("/")[0], mac=each.mac,
                vtep=each.vtep, owner=each.gossip_node,
            )
            for each in known.remote
            if each.network_id == network_id and each.gossip_node not in dead
        ]  # fmt: skip
        return sorted(rows)

    def table(self, host: str, network_id: str) -> list[Row]:
        """A network's endpoints as ``host`` has them, whoever runs there."""
        if host in self.engines:
            return self.engine_table(host, network_id)
        return self.our_table(host, network_id)

    def await_equal_tables(
        self,
        network_id: str,
        hosts: tuple[str, ...],
        names: set[str] | None = None,
        *,
        count: int | None = None,
    ) -> list[Row]:
        """Wait until all hosts agree on a table with these names and row count; return it."""
        seen: dict[str, list[Row]] = {}

        def equal() -> bool:
            try:
                seen.update({host: self.table(host, network_id) for host in hosts})
            except SwarmError:
                return False  # a daemon that was just started
            first = seen[hosts[0]]
            return (
                all(rows == first for rows in seen.values())
                and count in {None, len(first)}
                and (names is None or {row.name for row in first if row.name} == names)
            )

        def differences() -> str:
            lines = [f"the tables of {network_id} differ (wanted names: {names}, rows: {count}):"]
            for host, rows in seen.items():
                lines += [host, *(f"  {row}" for row in rows)]
            return "\n".join(lines)

        wait_until(equal, seconds=GOSSIP_SECONDS, what=differences)
        return seen[hosts[0]]
