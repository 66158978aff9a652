"""CPU time of packets between containers on two hosts, beside a Docker swarm and the hosts' own network.

There are three pairs of hosts: nodes with the fast path, nodes without it, and Docker engines in a swarm of their own.
The data path of each pair is a veth, because a real switch costs the hosts no CPU time. One thread holds both ends of a
connection, so it does all the work of both hosts, and its CPU time is measured. The paths take turns, batch by batch.
The hosts' own network is that of the nodes without the fast path.
"""

from __future__ import annotations

import json
import os
import socket
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

from support import conversations
from support.cluster import Cluster

from bench import system
from bench.exchanges import Route, absolute, blocking, bulk, connects, in_turns, ratio, round_trips
from bench.table import Row, SkippedError
from swarm.api.overswarm.v1 import local_pb2
from swarm.linux.netns import in_netns
from swarmctl.lab import engine
from swarmctl.lab.cluster import Lab
from swarmctl.lab.processes import wait_until

CONNECTIONS = 100

FAST, FAST_VIP = "fast path", "fast path, virtual address"
ORDINARY, ORDINARY_VIP = "ordinary path", "ordinary path, virtual address"
DOCKER, HOSTS = "Docker", "the hosts' own network"
NODES = {FAST: ("w1", "w2"), ORDINARY: ("w3", "w4")}
ENGINES = ("d1", "d2")
CABLE = "data0"
CABLES = {
    host: f"203.0.113.{number}"
    for number, host in enumerate((*NODES[FAST], *NODES[ORDINARY], *ENGINES), 1)
}
"""The data path address of each host."""


def run() -> Sequence[Row]:
    """Measure with offloads, then without."""
    if missing := engine.missing_programs():
        raise SkippedError(f"needs {', '.join(missing)}")
    lab = Lab(f"bfast{os.getpid() % 10_000_000}")
    with tempfile.TemporaryDirectory(prefix="swarm-bench-") as folder, ExitStack() as stack:
        stack.callback(lab.down)
        routes = _ours(lab)
        routes[DOCKER] = stack.enter_context(_docker(lab, Path(folder)))
        rows = [*_traffic("", routes), *_setup(lab, routes)]
        for host in CABLES:
            conversations.set_offloads(str(lab.state.netns(host)), CABLE, on=False)
        return [*rows, *_traffic("no offloads: ", routes)]


def _ours(lab: Lab) -> dict[str, Route]:
    """Start a client and a service on each pair of nodes; all are on one network."""
    names = ["m1", *NODES[FAST], *NODES[ORDINARY]]
    cluster, state, routes = Cluster(lab), lab.build(names), {}
    for kind, pair in NODES.items():
        for host in pair:
            conversations.restart_with(lab, host, fast_path=kind == FAST)
    lab.form(["m1"])
    token, manager = lab.tokens("m1")["worker"], state.hosts["m1"].address
    for pair in NODES.values():
        _cable(lab, pair)
        for host in pair:
            cluster.swarm(host, "join", *_addresses(lab, host), "--token", token, manager)
    lab.await_ready("m1", len(names))
    network_id = cluster.network("net1")
    for (near, far), direct, virtual in (
        (NODES[FAST], FAST, FAST_VIP),
        (NODES[ORDINARY], ORDINARY, ORDINARY_VIP),
    ):
        idle = ("--network", "net1", "--", "sleep", "600")
        placed = ("--detach=false", "--name", f"on-{far}", "--constraint", f"node.hostname=={far}")
        cluster.swarm("m1", "service", "create", *placed, *idle)
        cluster.swarm(near, "run", "-d", "--name", "client", *idle)
        (service,) = json.loads(cluster.swarm("m1", "service", "inspect", f"on-{far}"))
        ends = (
            conversations.container_netns(lab, near, "client"),
            conversations.container_netns(lab, far, f"on-{far}"),
        )
        container = cluster.swarm(far, "ps", "-q").strip()
        routes[direct] = Route(*ends, cluster.address(far, container))
        routes[virtual] = Route(
            *ends, service["Endpoint"]["VirtualIPs"][0]["Addr"].partition("/")[0]
        )
        routers = [conversations.router_netns(lab, host, network_id) for host in (near, far)]
        for name in (direct, virtual):
            wait_until(
                partial(connects, routes[name]),
                seconds=30,
                what=f"{name} does not work",
                pause=0.05,
            )
            with routes[name].open() as conversation:
                if conversation.bypasses(routers, attempts=20) != (direct == FAST):
                    raise RuntimeError(f"{name}: {cluster.swarm(near, 'info')}")
    near, far = NODES[ORDINARY]
    routes[HOSTS] = Route(str(state.netns(near)), str(state.netns(far)), CABLES[far])
    return routes


def _cable(lab: Lab, pair: Sequence[str]) -> None:
    peer = ("peer", "name", CABLE, "netns", str(lab.state.netns(pair[1])))
    lab.run(pair[0], "ip", "link", "add", CABLE, "type", "veth", *peer).check_returncode()
    for host in pair:
        script = f"ip addr add {CABLES[host]}/24 dev {CABLE}; ip link set {CABLE} up"
        lab.run(host, "sh", "-ec", script).check_returncode()


def _addresses(lab: Lab, host: str) -> tuple[str, ...]:
    return "--advertise-addr", lab.state.hosts[host].address, "--data-path-addr", CABLES[host]


@contextmanager
def _docker(lab: Lab, folder: Path) -> Iterator[Route]:
    for name in ENGINES:
        lab.add_bare(name)
    _cable(lab, ENGINES)
    one, two = engine.start_engines(lab, ENGINES, folder=folder).values()
    try:
        one.docker("swarm", "init", *_addresses(lab, one.host))
        token = one.docker("swarm", "join-token", "-q", "worker").strip()
        two.docker(
            "swarm", "join", *_addresses(lab, two.host), "--token", token, f"{one.address}:2377"
        )
        one.docker("network", "create", "-d", "overlay", "--attachable", "net1")
        for each in (one, two):
            each.docker("run", "-d", "--name=idle", "--network=net1", engine.IMAGE, "sleep", "600")
        address = two.docker(
            "inspect", "-f", "{{.NetworkSettings.Networks.net1.IPAddress}}", "idle"
        )
        ends = (conversations.engine_netns(each, "idle") for each in (one, two))
        route = Route(*ends, address.strip())
        wait_until(
            partial(connects, route), seconds=30, what="Docker's network does not work", pause=0.05
        )
        yield route
    finally:
        engine.destroy_engines((one, two))


def _traffic(kind: str, routes: Mapping[str, Route]) -> Iterator[Row]:
    goals = {
        "round trips": {DOCKER: ">= 1.4", HOSTS: ">= 0.9"},
        "bulk data": {DOCKER: ">= 1.3", HOSTS: ">= 0.8"},
    }
    for what, unit, measure in (
        ("round trips", "k/s", round_trips),
        ("bulk data", "Gbit/s", bulk),
    ):
        with ExitStack() as stack:
            talks = {name: stack.enter_context(each.open()) for name, each in routes.items()}
            rates = in_turns({name: partial(measure, each) for name, each in talks.items()})
        title = f"{kind}TCP {what} per CPU second"
        yield from absolute(title, unit, rates)
        for peer in (DOCKER, HOSTS, ORDINARY):
            yield ratio(title, rates, FAST, peer, goals[what].get(peer, ""))
        yield ratio(title, rates, FAST_VIP, FAST, ">= 0.9")


def _setup(lab: Lab, routes: Mapping[str, Route]) -> Iterator[Row]:
    """Measure what the fast path cannot speed up, and must not slow down."""
    title = "new connections per CPU second"
    names = (FAST, ORDINARY, FAST_VIP, ORDINARY_VIP)
    rates = in_turns({name: partial(_connections, routes[name]) for name in names})
    yield from absolute(title, "k/s", rates)
    yield ratio(title, rates, FAST, ORDINARY, ">= 0.9")
    yield ratio(title, rates, FAST_VIP, ORDINARY_VIP, ">= 0.9")
    title = "attachments per second, one at a time"
    with ExitStack() as stack:
        container = stack.enter_context(system._container())
        clients = {name: stack.enter_context(lab.client(pair[0])) for name, pair in NODES.items()}
        rates = in_turns({n: partial(_attachment, each, container) for n, each in clients.items()})
    yield from absolute(title, "/s", rates)
    yield ratio(title, rates, FAST, ORDINARY, ">= 0.9")


def _connections(route: Route) -> float:
    """Return thousands of connections per CPU second, each with one request and one answer."""
    with in_netns(route.server):
        listener = socket.create_server(("", 0))
    with listener, in_netns(route.client):
        blocking(listener)
        target, start = (route.address, listener.getsockname()[1]), time.thread_time()
        for _ in range(CONNECTIONS):
            with socket.socket() as client:
                client.connect(target)
                with listener.accept()[0] as server:
                    client.send(b"?")
                    server.send(server.recv(1))
                    client.recv(1)
        return CONNECTIONS / (time.thread_time() - start) / 1e3


def _attachment(client: object, container: object) -> float:
    """Return the reciprocal of the seconds that an attachment takes, managers included."""
    start = time.perf_counter()
    endpoint = system._attach(client, container)
    seconds = time.perf_counter() - start
    request = local_pb2.DetachNamespaceRequest(endpoint=endpoint.endpoint_id)
    client.local.DetachNamespace(request, timeout=30)
    time.sleep(0.05)  # the kernel finishes the removal in the background
    return 1 / seconds
