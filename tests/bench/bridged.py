"""CPU time of packets on a bridged network, beside Docker's overlay network.

The hosts and the method are those of :mod:`bench.fastpath`. The second half has a service on our
network, which makes its routers track all connections. Docker's network has none, because its
virtual addresses need IPVS.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from support.lab.cluster import Cluster
from support.namespaces import conversations

from bench.exchanges import WORKLOADS, Route, connects
from bench.fastpath import FAST, NODES, SAME, TWO, _addresses, _cable, _docker, _resolve
from bench.rounds import alternate, compare
from bench.table import Row, SkippedError, progress
from swarmctl.lab import engine
from swarmctl.lab.cluster import Lab
from swarmctl.lab.processes import wait_until

ROUNDS = 50
TARGET = 0.95
NEAR, FAR = NODES[FAST]
IDLE = ("--network", "net1", "--", "sleep", "3600")


def run() -> Sequence[Row]:
    """Measure without a service on the network, and then with one."""
    if missing := engine.missing_programs():
        raise SkippedError(f"needs {', '.join(missing)}")
    lab = Lab(f"bl2{os.getpid() % 10_000_000}")
    with tempfile.TemporaryDirectory(prefix="swarm-bench-") as folder, ExitStack() as stack:
        stack.callback(lab.down)
        ours = _ours(lab)
        docker = stack.enter_context(_docker(lab, Path(folder)))
        rows = list(_rows("", ours, docker))
        placed = ("--detach=false", "--constraint", f"node.hostname=={FAR}")
        Cluster(lab).swarm(NEAR, "service", "create", *placed, "--name", "service", *IDLE)
        client = ours[TWO].client
        task = conversations.container_netns(lab, FAR, "service")
        virtual = Route(client, task, _resolve(client, "service"))
        wait_until(partial(connects, virtual), seconds=60, what="the service does not work")
        return [*rows, *_rows(", with a service", {TWO: ours[TWO]}, docker)]


def _ours(lab: Lab) -> dict[str, Route]:
    """Start a client, and a server on each of two nodes."""
    cluster = Cluster(lab)
    state = lab.build([NEAR, FAR])
    lab.add_bare("client")
    _cable(lab, (NEAR, FAR))
    cluster.swarm(NEAR, "init", *_addresses(lab, NEAR))
    joining = ("--token", lab.tokens(NEAR)["worker"], state.hosts[NEAR].address)
    cluster.swarm(FAR, "join", *_addresses(lab, FAR), *joining)
    lab.await_ready(NEAR, 2)
    cluster.swarm(NEAR, "network", "create", "--attachable", "--opt=overswarm.l2=true", "net1")
    cluster.swarm(NEAR, "process", "run", "-d", "--name", "client", *IDLE)
    client = conversations.container_netns(lab, NEAR, "client")
    routes = {}
    for path, host in ((SAME, NEAR), (TWO, FAR)):
        name = f"on-{host}"
        cluster.swarm(host, "process", "run", "-d", "--name", name, *IDLE)
        server = conversations.container_netns(lab, host, name)
        routes[path] = Route(client, server, _resolve(client, name))
        wait_until(partial(connects, routes[path]), seconds=60, what=f"{path} does not work")
    return routes


def _rows(suffix: str, ours: Mapping[str, Route], docker: Mapping[str, Route]) -> Iterator[Row]:
    for path, route in ours.items():
        progress(path + suffix)
        for what, unit, measure in WORKLOADS:
            steps = {"ours": partial(measure, route), "Docker": partial(measure, docker[path])}
            rates = alternate(steps, ROUNDS)
            title = f"{path}{suffix}: {what} per CPU second"
            yield compare(
                title, rates["ours"], rates["Docker"], unit=unit, peer="Docker", target=TARGET
            )
