"""CPU time of packets within a node, between nodes and through published ports, beside Docker.

There are three pairs of hosts: nodes with the fast path, nodes without it, and Docker engines in a
swarm of their own. Every host runs an engine, and so has its firewall rules. The data path of each
pair is a veth, because a real switch costs the hosts no CPU time. One thread holds both ends of a
connection, so it does all the work of both hosts, and its CPU time is measured. The paths take
turns, batch by batch.

A client outside has a veth to the first host of each pair. Docker's routing mesh needs IPVS, so the
peer of a published port is ``docker run -p`` on a bridge, which does less.
"""

from __future__ import annotations

import itertools
import os
import re
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

import dns.exception
import dns.message
import dns.query
from support.lab.cluster import Cluster
from support.namespaces import conversations
from support.waiting import eventually

from bench.exchanges import (
    WORKLOADS,
    Route,
    connects,
)
from bench.rounds import alternate, compare
from bench.table import Row, SkippedError, progress
from swarm.linux.netns import in_netns
from swarmctl.lab import engine
from swarmctl.lab.cluster import Lab
from swarmctl.lab.processes import wait_until

ROUNDS = 100
PORT = 8000

FAST, ORDINARY, DOCKER = "fast path", "ordinary path", "Docker"
SAME, TWO = "same node", "two nodes"
MESH_SAME, MESH_OTHER = "published port, same node", "published port, other node"
GOALS = {
    SAME: (1.1, 1.1, 1.0),
    TWO: (1.3, 1.3, 1.0),
    MESH_SAME: (0.95, 0.95, 0.85),
    MESH_OTHER: (0.65, 0.65, 0.6),
}
"""Against Docker: round trips, bulk data and new connections."""
SEALED_GOALS = (1.0, 1.0, 0.75)
Routes = dict[str, dict[str, Route]]
"""By path, and then by what carries it."""
NODES = {FAST: ("w1", "w2"), ORDINARY: ("w3", "w4")}
ENGINES = ("d1", "d2")
CABLE = "data0"
CABLES = {
    host: f"203.0.113.{number}"
    for number, host in enumerate((*NODES[FAST], *NODES[ORDINARY], *ENGINES), 1)
}
"""The data path address of each host."""


def run() -> Sequence[Row]:
    """Measure with offloads, then without, and then with sealed routers."""
    if missing := engine.missing_programs():
        raise SkippedError(f"needs {', '.join(missing)}")
    lab = Lab(f"bfast{os.getpid() % 10_000_000}")
    with tempfile.TemporaryDirectory(prefix="swarm-bench-") as folder, ExitStack() as stack:
        stack.callback(lab.down)
        routes = _ours(lab, stack, Path(folder))
        for path, route in stack.enter_context(_docker(lab, Path(folder))).items():
            routes[path][DOCKER] = route
        rows = [row for path in GOALS for row in _traffic(path, routes[path], GOALS[path])]
        for host in CABLES:
            conversations.set_offloads(str(lab.state.netns(host)), CABLE, on=False)
        rows += _traffic(f"{TWO}, no offloads", routes[TWO], GOALS[TWO])
        for host in CABLES:
            conversations.set_offloads(str(lab.state.netns(host)), CABLE, on=True)
        _seal(lab, NODES[FAST])
        pair = {name: routes[TWO][name] for name in (FAST, DOCKER)}
        return [*rows, *_traffic(f"{TWO}, sealed routers", pair, SEALED_GOALS)]


def _seal(lab: Lab, hosts: Sequence[str]) -> None:
    """Move the data path addresses to interfaces that are not Ethernet, as those of a VPN are.

    The packets still travel through the cable, so no VPN's own work is measured.
    """
    for host in hosts:
        address = CABLES[host]
        script = (
            f"ip tuntap add vpn mode tun; ip link set vpn up; ip addr add {address}/32 dev vpn;"
            f" ip addr del {address}/24 dev {CABLE}; ip route add 203.0.113.0/24 dev {CABLE}"
        )
        lab.run(host, "sh", "-ec", script).check_returncode()
        uplinks = partial(lab.run, host, "ip", "-brief", "link", "show", "type", "veth")
        eventually(uplinks, lambda shown: not re.search(r"(?m)^fp\S+ +UP", shown.stdout))


def _ours(lab: Lab, stack: ExitStack, folder: Path) -> Routes:
    """Start a client and four services on each pair of nodes; all are on one network."""
    names = ["m1", *NODES[FAST], *NODES[ORDINARY]]
    cluster, state = Cluster(lab), lab.build(names)
    routes: Routes = {path: {} for path in GOALS}
    lab.add_bare("client")
    for kind, pair in NODES.items():
        for host in pair:
            conversations.restart_with(lab, host, fast_path=kind == FAST)
    engines = engine.start_engines(lab, names[1:], folder=folder)
    stack.callback(engine.destroy_engines, engines.values())
    lab.form(["m1"])
    token, manager = lab.tokens("m1")["worker"], state.hosts["m1"].address
    for pair in NODES.values():
        _cable(lab, pair)
        for host in pair:
            cluster.swarm(host, "join", *_addresses(lab, host), "--token", token, manager)
    lab.await_ready("m1", len(names))
    cluster.network("net1")
    idle, ports = ("--network", "net1", "--", "sleep", "3600"), itertools.count(PORT)
    for kind, (near, far) in NODES.items():
        cluster.swarm(near, "process", "run", "-d", "--name", "client", *idle)
        client = conversations.container_netns(lab, near, "client")
        outside, entry = _connect_client(lab, near)
        for host, direct, mesh in ((near, SAME, MESH_SAME), (far, TWO, MESH_OTHER)):
            name, port = f"on-{host}", next(ports)
            placed = ("--detach=false", "--constraint", f"node.hostname=={host}")
            create = partial(cluster.swarm, "m1", "service", "create", *placed)
            # Like Docker's, the server on the overlay network publishes no port.
            create("--name", name, *idle)
            create("--name", f"published-{host}", "-p", f"{port}:{port}", *idle)
            task = conversations.container_netns(lab, host, name)
            published = conversations.container_netns(lab, host, "published")
            routes[direct][kind] = Route(client, task, _resolve(client, f"tasks.{name}"))
            routes[mesh][kind] = Route(outside, published, entry, port)
        routers = [
            str(path) for host in (near, far) for path in state.run_dir(host).glob("netns/*")
        ]
        for path, carriers in routes.items():
            wait_until(partial(connects, carriers[kind]), seconds=60, what=f"{path} does not work")
            with carriers[kind].open() as conversation:
                attempts = conversations.ATTEMPTS if kind == FAST else 20
                if conversation.bypasses(routers, attempts=attempts) != (kind == FAST):
                    raise RuntimeError(f"{path}, {kind}: {cluster.swarm(near, 'info')}")
    return routes


def _resolve(container: str, name: str) -> str:
    def ask() -> list:
        with in_netns(container), suppress(dns.exception.Timeout):
            return dns.query.udp(dns.message.make_query(name, "A"), "127.0.0.11", 1).answer
        return []

    return str(eventually(ask, bool)[0][0])


def _cable(
    lab: Lab, pair: Sequence[str], name: str = CABLE, addresses: Mapping[str, str] = CABLES
) -> None:
    peer = ("peer", "name", name, "netns", str(lab.state.netns(pair[1])))
    lab.run(pair[0], "ip", "link", "add", name, "type", "veth", *peer).check_returncode()
    for host in pair:
        script = f"ip addr add {addresses[host]}/24 dev {name}; ip link set {name} up"
        lab.run(host, "sh", "-ec", script).check_returncode()


def _connect_client(lab: Lab, host: str) -> tuple[str, str]:
    """Return the outside client's namespace, and the address at which it now reaches a host."""
    subnet = f"192.168.{list(CABLES).index(host)}"
    addresses = {host: f"{subnet}.1", "client": f"{subnet}.2"}
    _cable(lab, list(addresses), f"to-{host}", addresses)
    return str(lab.state.netns("client")), addresses[host]


def _addresses(lab: Lab, host: str) -> tuple[str, ...]:
    return "--advertise-addr", lab.state.hosts[host].address, "--data-path-addr", CABLES[host]


@contextmanager
def _docker(lab: Lab, folder: Path) -> Iterator[dict[str, Route]]:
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
        idle, routes = (engine.IMAGE, "sleep", "3600"), {}
        one.docker("run", "-d", "--name=client", "--network=net1", *idle)
        client = conversations.engine_netns(one, "client")
        for path, host in ((SAME, one), (TWO, two)):
            name = f"on-{host.host}"
            host.docker("run", "-d", "--name", name, "--network=net1", *idle)
            server = conversations.engine_netns(host, name)
            routes[path] = Route(client, server, _resolve(client, name))
        one.docker("run", "-d", "--name=published", "-p", f"{PORT}:{PORT}", *idle)
        outside, entry = _connect_client(lab, one.host)
        server = conversations.engine_netns(one, "published")
        routes[MESH_SAME] = routes[MESH_OTHER] = Route(outside, server, entry, PORT)
        for path, route in routes.items():
            wait_until(partial(connects, route), seconds=30, what=f"Docker: {path} does not work")
        yield routes
    finally:
        engine.destroy_engines((one, two))


def _traffic(path: str, routes: Mapping[str, Route], goals: Sequence[float]) -> Iterator[Row]:
    progress(path)
    for (what, unit, measure), goal in zip(WORKLOADS, goals, strict=True):
        rates = alternate({name: partial(measure, route) for name, route in routes.items()}, ROUNDS)
        theirs = rates.pop(DOCKER)
        for kind, ours in rates.items():
            title = f"{path}: {what} per CPU second, {kind}"
            target = goal if kind == FAST else None
            yield compare(title, ours, theirs, unit=unit, peer=DOCKER, target=target)
