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
import statistics
import struct
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

from support import conversations
from support.cluster import Cluster
from support.conversations import Conversation

from bench import system
from bench.table import Row, SkippedError, progress
from swarm.api.overswarm.v1 import local_pb2
from swarm.linux.netns import in_netns
from swarmctl.lab import engine
from swarmctl.lab.cluster import Lab
from swarmctl.lab.processes import wait_until

TURNS = 41
ROUND_TRIPS = 1000
BULK = 16 << 20
"""Bytes in one batch."""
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


class Route(NamedTuple):
    """The namespaces of a client and a server, and the address that the client connects to."""

    client: str
    server: str
    address: str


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
        placed = ("--name", f"on-{far}", "--constraint", f"node.hostname=={far}")
        cluster.swarm("m1", "service", "create", *placed, *idle)
        cluster.swarm(near, "run", "-d", "--name", "client", *idle)
        (service,) = json.loads(cluster.swarm("m1", "service", "inspect", f"on-{far}"))
        ends = (
            conversations.container_netns(lab, near, "client"),
            conversations.container_netns(lab, far, f"on-{far}"),
        )
        routes[direct] = Route(*ends, cluster.address(far, f"on-{far}").partition("/")[0])
        routes[virtual] = Route(
            *ends, service["Endpoint"]["VirtualIPs"][0]["Addr"].partition("/")[0]
        )
        routers = [conversations.router_netns(lab, host, network_id) for host in (near, far)]
        for name in (direct, virtual):
            wait_until(
                partial(_connects, routes[name]),
                seconds=30,
                what=f"{name} does not work",
                pause=0.05,
            )
            with Conversation(*routes[name]) as conversation:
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


def _connects(route: Route) -> bool:
    try:
        Conversation(*route).close()
    except OSError:
        return False
    return True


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
            partial(_connects, route), seconds=30, what="Docker's network does not work", pause=0.05
        )
        yield route
    finally:
        engine.destroy_engines((one, two))


def _traffic(kind: str, routes: Mapping[str, Route]) -> Iterator[Row]:
    goals = {
        "round trips": {DOCKER: ">= 1.4", HOSTS: ">= 0.8"},
        "bulk data": {DOCKER: ">= 1.3", HOSTS: ">= 0.8"},
    }
    for what, unit, measure in (
        ("round trips", "k/s", _round_trips),
        ("bulk data", "Gbit/s", _bulk),
    ):
        with ExitStack() as stack:
            talks = {
                name: stack.enter_context(Conversation(*each)) for name, each in routes.items()
            }
            rates = _in_turns({name: partial(measure, each) for name, each in talks.items()})
        title = f"{kind}TCP {what} per CPU second"
        yield from _absolute(title, unit, rates)
        for peer in (DOCKER, HOSTS, ORDINARY):
            yield _ratio(title, rates, FAST, peer, goals[what].get(peer, ""))
        yield _ratio(title, rates, FAST_VIP, FAST, ">= 0.9")


def _setup(lab: Lab, routes: Mapping[str, Route]) -> Iterator[Row]:
    """Measure what the fast path cannot speed up, and must not slow down."""
    title = "new connections per CPU second"
    names = (FAST, ORDINARY, FAST_VIP, ORDINARY_VIP)
    rates = _in_turns({name: partial(_connections, routes[name]) for name in names})
    yield from _absolute(title, "k/s", rates)
    yield _ratio(title, rates, FAST, ORDINARY, ">= 0.9")
    yield _ratio(title, rates, FAST_VIP, ORDINARY_VIP, ">= 0.9")
    title = "attachments per second, one at a time"
    with ExitStack() as stack:
        container = stack.enter_context(system._container())
        clients = {name: stack.enter_context(lab.client(pair[0])) for name, pair in NODES.items()}
        rates = _in_turns({n: partial(_attachment, each, container) for n, each in clients.items()})
    yield from _absolute(title, "/s", rates)
    yield _ratio(title, rates, FAST, ORDINARY, ">= 0.9")


def _in_turns(measures: Mapping[str, Callable[[], float]]) -> dict[str, list[float]]:
    rates: dict[str, list[float]] = {name: [] for name in measures}
    for turn in range(TURNS):
        for name in list(measures)[:: 1 if turn % 2 else -1]:
            rates[name].append(measures[name]())
    progress(str({name: round(statistics.median(each), 2) for name, each in rates.items()}))
    return rates


def _absolute(title: str, unit: str, rates: Mapping[str, Sequence[float]]) -> Iterator[Row]:
    for name, each in rates.items():
        value = statistics.median(each)
        what = f"{title}: {name}"
        yield Row(what=what, value=value, best=max(each), worst=min(each), count=TURNS, unit=unit)


def _ratio(title: str, rates: Mapping[str, Sequence[float]], a: str, b: str, goal: str) -> Row:
    value = statistics.median(x / y for x, y in zip(rates[a], rates[b], strict=True))
    return Row(what=f"{title}: {a} / {b}", value=value, unit="", count=TURNS, goal=goal)


def _blocking(*ends: socket.socket) -> None:
    """Let the kernel enforce the time limit: Python's own costs a further system call each time."""
    limit = struct.pack("ll", int(conversations.TIMEOUT), 0)
    for end in ends:
        end.settimeout(None)
        end.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, limit)
        end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, limit)
        end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


def _round_trips(conversation: Conversation) -> float:
    """Return thousands of round trips of 64 bytes per CPU second."""
    client, server, data = conversation.client, conversation.server, bytes(64)
    _blocking(client, server)
    start = time.thread_time()
    for _ in range(ROUND_TRIPS):
        client.send(data)
        server.send(server.recv(64))
        client.recv(64)
    return ROUND_TRIPS / (time.thread_time() - start) / 1e3


def _bulk(conversation: Conversation) -> float:
    """Return Gbit per CPU second."""
    client, server, buffer = conversation.client, conversation.server, bytearray(1 << 18)
    _blocking(client, server)
    done, start = 0, time.thread_time()
    while done < BULK:
        left = client.send(buffer, socket.MSG_DONTWAIT)
        done += left
        while left:
            left -= server.recv_into(buffer)
    return 8 * done / (time.thread_time() - start) / 1e9


def _connections(route: Route) -> float:
    """Return thousands of connections per CPU second, each with one request and one answer."""
    with in_netns(route.server):
        listener = socket.create_server(("", 0))
    with listener, in_netns(route.client):
        _blocking(listener)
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
