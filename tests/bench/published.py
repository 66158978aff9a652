"""CPU time of established connections through a published port, beside ``docker run -p`` on a bridge.

A client outside the cluster has a veth to a node, and another to a Docker engine without swarm mode. The backend runs on that
node, or on a second one behind another veth; the work of the client and of all hosts is counted.

Two more hosts show the limit: the same paths made by hand, with no hop or rule that they can do without.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from support import conversations
from support.cluster import Cluster
from support.mixed import engines_in

from bench.exchanges import Route, absolute, bulk, connects, in_turns, ratio, round_trips
from bench.table import Row, SkippedError
from swarmctl.lab import engine
from swarmctl.lab.cluster import Lab
from swarmctl.lab.processes import wait_until

SAME, OTHER, BRIDGE = "backend on the same node", "backend on another node", "docker run -p"
GOALS = {SAME: ">= 0.9", OTHER: ">= 0.7"}
BY_HAND = {SAME: "DNAT and a veth by hand", OTHER: "DNAT, masquerade and VXLAN by hand"}
PORT = 8000


def run() -> Sequence[Row]:
    if missing := engine.missing_programs():
        raise SkippedError(f"needs {', '.join(missing)}")
    lab = Lab(f"bport{os.getpid() % 10_000_000}")
    with tempfile.TemporaryDirectory(prefix="swarm-bench-") as folder, ExitStack() as stack:
        stack.callback(lab.down)
        lab.build(["m1", "w1"])
        lab.add_bare("client")
        client = str(lab.state.netns("client"))
        routes = _ours(lab, client) | _by_hand(lab, client)
        docker = stack.enter_context(engines_in(lab, ("d1",), Path(folder)))["d1"]
        docker.docker(
            "run", "-d", "--name=idle", "-p", f"{PORT}:{PORT}", engine.IMAGE, "sleep", "600"
        )
        entry, _ = _cable(lab, "d1", "client", 8)
        routes[BRIDGE] = Route(client, conversations.engine_netns(docker, "idle"), entry, PORT)
        for name, route in routes.items():
            wait_until(partial(connects, route), seconds=60, what=f"{name} does not work")
        return list(_rows(routes))


def _ours(lab: Lab, client: str) -> dict[str, Route]:
    cluster, routes = Cluster(lab), {}
    near, far = _cable(lab, "m1", "w1", 0)
    entry, _ = _cable(lab, "m1", "client", 4)
    manager, worker = (lab.state.hosts[host].address for host in ("m1", "w1"))
    cluster.swarm("m1", "init", "--advertise-addr", manager, "--data-path-addr", near)
    addresses = ("--advertise-addr", worker, "--data-path-addr", far)
    cluster.swarm("w1", "join", *addresses, "--token", lab.tokens("m1")["worker"], manager)
    cluster.network("net1")
    for port, (name, host) in enumerate(((SAME, "m1"), (OTHER, "w1")), PORT):
        placed = (
            "--detach=false",
            "--name",
            f"on-{host}",
            "--constraint",
            f"node.hostname=={host}",
        )
        published = ("--network", "net1", "-p", f"{port}:{port}")
        cluster.swarm("m1", "service", "create", *placed, *published, "--", "sleep", "600")
        server = conversations.container_netns(lab, host, f"on-{host}")
        routes[name] = Route(client, server, entry, port)
    return routes


def _by_hand(lab: Lab, client: str) -> dict[str, Route]:
    for host in ("h1", "h2", "task1", "task2"):
        lab.add_bare(host)
    entry, _ = _cable(lab, "h1", "client", 12)
    near, far = _cable(lab, "h1", "h2", 16)
    gateway1, task1 = _cable(lab, "h1", "task1", 20)
    gateway2, task2 = _cable(lab, "h2", "task2", 24)

    def tunnel(local: str, remote: str, end: int) -> str:
        return f"""sysctl -qw net.ipv4.ip_forward=1
            ip link add vx0 up type vxlan id 1 dstport 4789 local {local} remote {remote} nolearning
            ip addr add 198.51.100.{end}/30 dev vx0"""

    scripts = {
        "h1": f"""{tunnel(near, far, 1)}
            ip route add {task2} via 198.51.100.2
            nft 'table ip by-hand {{
                chain in {{
                    type nat hook prerouting priority -100
                    tcp dport {PORT} dnat to {task1}; tcp dport {PORT + 1} dnat to {task2}
                }}
                chain out {{ type nat hook postrouting priority 100; oifname vx0 masquerade; }}
            }}'""",
        "h2": tunnel(far, near, 2),
        "task1": f"ip route replace default via {gateway1}",
        "task2": f"ip route replace default via {gateway2} mtu 1450",
    }
    for host, script in scripts.items():
        lab.run(host, "sh", "-ec", script).check_returncode()
    return {
        BY_HAND[SAME]: Route(client, str(lab.state.netns("task1")), entry, PORT),
        BY_HAND[OTHER]: Route(client, str(lab.state.netns("task2")), entry, PORT + 1),
    }


def _cable(lab: Lab, one: str, other: str, subnet: int) -> tuple[str, str]:
    """Join two hosts with a veth, and return their addresses on it."""
    name, addresses = f"data{subnet}", (f"203.0.113.{subnet + 1}", f"203.0.113.{subnet + 2}")
    peer = ("peer", "name", name, "netns", str(lab.state.netns(other)))
    lab.run(one, "ip", "link", "add", name, "type", "veth", *peer).check_returncode()
    for host, address in zip((one, other), addresses, strict=True):
        script = f"ip addr add {address}/30 dev {name}; ip link set {name} up"
        lab.run(host, "sh", "-ec", script).check_returncode()
    return addresses


def _rows(routes: Mapping[str, Route]) -> Iterator[Row]:
    for what, unit, measure in (("round trips", "k/s", round_trips), ("bulk data", "Gbit/s", bulk)):
        with ExitStack() as stack:
            talks = {name: stack.enter_context(each.open()) for name, each in routes.items()}
            rates = in_turns({name: partial(measure, each) for name, each in talks.items()})
        title = f"TCP {what} per CPU second"
        yield from absolute(title, unit, rates)
        for name, goal in GOALS.items():
            yield ratio(title, rates, name, BRIDGE, goal)
            yield ratio(title, rates, BY_HAND[name], BRIDGE, "")
