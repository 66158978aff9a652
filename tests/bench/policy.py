"""What a network policy costs per packet with 5,000 containers, and how soon a change takes effect.

The same network is open and enforcing alternately, with the fast path off. A packet's cost is CPU
time from the sender's system call to the receiver's socket, through both routers.
"""

from __future__ import annotations

import ipaddress
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from support.lab.cluster import PROGRAM, Cluster
from support.lab.labs import clean_lab
from support.namespaces import policing, stopwatch
from support.namespaces.policy_routers import Routers, routers_in, task

from agent.endpoints import NetworkMember
from bench.rounds import compare
from bench.table import Row, of_times, progress
from swarm.api.docker.swarmkit import control_pb2
from swarm.settings.policy import ALLOW

CONTAINERS = 5000
SERVICES = 100
ROUNDS = 20
SLICES = 60
DISCARD = 9

WATCH = """
import socket, time
address, was = socket.gethostbyname("db"), None
for _ in range(20000):
    with socket.socket() as sock:
        sock.settimeout(0.02)
        works = sock.connect_ex((address, 8080)) == 0
    if works != was:
        print(int(works), time.monotonic(), flush=True)
    was = works
    time.sleep(0.01)
"""


def run() -> Sequence[Row]:
    """Measure packets and updates in two routers, and then changes in a lab."""
    with (
        tempfile.TemporaryDirectory(prefix="swarm-bench-") as folder,
        routers_in(Path(folder)) as routers,
    ):
        rows = list(in_routers(routers))
    return [*rows, *in_a_lab()]


def services(port: int = 80) -> dict[str, dict[str, str]]:
    """Return services that each allow their neighbour and a label that all have."""
    return {
        f"s{n}": {"tier": "app", ALLOW: f"{port} from s{n + 1}; {DISCARD}/udp from label:tier=app"}
        for n in range(SERVICES)
    }


def crowd(first: int, count: int) -> dict[object, NetworkMember]:
    base = ipaddress.ip_address("10.0.100.0")
    return {
        base + n: NetworkMember(owner=task(f"s{n % SERVICES}")) for n in range(first, first + count)
    }


def in_routers(routers: Routers) -> Iterator[Row]:
    one, two = routers.nodes
    client = routers.box(one, task("s0"))
    servers = {
        "one node": routers.box(one, task("s1")),
        "two nodes": routers.box(two, task("s2")),
    }
    for server in servers.values():
        server.process.call(stopwatch.hold_port, server.v4, DISCARD)
    for node in routers.nodes:
        node.call(policing.policy_update, members=crowd(0, CONTAINERS))
    loads: list[float] = []
    for kind in ("no services", "with services"):
        progress(f"packets, {kind}")
        rates = {(mode, name): [] for mode in ("open", "enforce") for name in servers}
        for _ in range(ROUNDS):
            routers.describe("open", services())
            for mode in ("open", "enforce"):
                if mode == "enforce":
                    loads.append(routers.describe(mode, services()))
                for name, server in servers.items():
                    seconds = client.process.call(
                        stopwatch.timed_datagrams, server.v4, DISCARD, SLICES
                    )
                    rates[mode, name].append(1 / seconds)
        for name in servers:
            yield compare(
                f"datagrams on an enforcing network, {name}, {kind}",
                rates["enforce", name],
                rates["open", name],
                unit="/s",
                peer="the same network, open",
                target=0.85,
            )
        routers.virtual("10.0.9.1", client)
    yield of_times(f"a router starts to enforce, {CONTAINERS} containers", loads)
    changes = [routers.describe("enforce", services(81 + n)) for n in range(3)]
    yield of_times(f"a router follows a change of all {SERVICES} services", changes)
    starts = [one.call(policing.policy_update, members=crowd(CONTAINERS + n, 1)) for n in range(20)]
    yield of_times("a router learns one more container", starts)
    routers.describe("open", services())
    tables = one.in_router(routers.net, "nft list tables").count("policy")
    yield Row(
        what="tables that policies add to an open network", value=tables, unit="", goal="<= 0"
    )


def in_a_lab() -> Iterator[Row]:
    """Time from the request that adds or removes a rule until a client on every node notices."""
    progress("changes in a lab")
    hosts = ["m1", "w1", "w2"]
    with clean_lab("bench") as lab:
        lab.build(hosts)
        lab.form(hosts)
        cluster = Cluster(lab)
        cluster.network("net", "--policy", "enforce")
        create = ("service", "create", "--name", "db", "--network", "net", "--mode", "global")
        cluster.swarm("m1", *create, "--", *PROGRAM, "serve", "8080")
        clients = []
        try:
            for host in hosts:
                words = ["swarm", "run", "--rm", "--network", "net", "--", sys.executable]
                argv, environment = lab.argv(host, [*words, "-c", WATCH])
                clients.append(subprocess.Popen(argv, env=environment, stdout=subprocess.PIPE))
                clients[-1].stdout.readline()
            delays = {True: [], False: []}
            for allowed in (True, False) * 5:
                start = set_rule(lab, "8080 from any" if allowed else "none")
                delays[allowed].append(max(noticed(each, allowed, start) for each in clients))
        finally:
            for client in clients:
                client.kill()
                client.communicate()
    for allowed, what in ((True, "a new rule"), (False, "the removal of a rule")):
        yield of_times(
            f"{what} takes effect on {len(hosts)} nodes", delays[allowed], goal="<= 1000"
        )


def set_rule(lab, text: str) -> float:
    with lab.client("m1") as client:
        (service,) = client.control.ListServices(control_pb2.ListServicesRequest()).services
        service.spec.annotations.labels[ALLOW] = text
        request = control_pb2.UpdateServiceRequest(
            service_id=service.id, service_version=service.meta.version, spec=service.spec
        )
        start = time.monotonic()
        client.control.UpdateService(request)
    return start


def noticed(client: subprocess.Popen[bytes], works: bool, start: float) -> float:
    for line in client.stdout:
        state, when = line.split()
        if bool(int(state)) is works and float(when) > start:
            return float(when) - start
    raise AssertionError("the change has no effect")
