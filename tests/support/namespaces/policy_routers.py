"""Two nodes with data plane, balancer and policies.

The test takes the part of the managers and of gossip.
"""

from __future__ import annotations

import contextlib
import ipaddress
import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from agent.balancer import Backend
from agent.endpoints import NetworkMember
from agent.gossip.records import Owner
from manager.rpc.policies import describe
from support.namespaces import balancers, policing, policy_traffic
from support.namespaces.overlay import Child, Node, Overlay, network_of
from swarm.api.overswarm.v1 import policy_pb2 as pb
from swarm.model import Annotations, Network, NetworkSpec, TaskSpec
from swarm.settings.policy import MODE

PORTS = (80, 81, 5432)
"""Every container echoes on these, by TCP and UDP."""


@dataclass
class Box:
    """A container."""

    node: Node
    process: Child
    v4: str
    v6: str
    endpoint_id: str

    def connect(self, targets: Any, expected: Any = (), **more: Any) -> tuple[set, set]:
        """Return the targets that answer, and those that are refused with a reset."""
        return self.process.call(policy_traffic.connect, list(targets), set(expected), **more)

    def reaches(self, address: str, port: int = 80, **more: Any) -> bool:
        """Return whether a TCP connection works; if it does not, it must be reset."""
        answered, reset = self.connect([(address, "tcp", port)], **more)
        assert answered or reset, "the connection hangs"
        return bool(answered)


class Routers:
    """Two nodes on one dual-stack network."""

    def __init__(self, world: Overlay) -> None:
        self.world = world
        self.net = network_of(1, "10.0.0.0/16", "fd00:1::/64")
        self.nodes = self.one, self.two = world.pair(self.net)
        self.members: dict[Any, dict[Any, NetworkMember | None]] = {node: {} for node in self.nodes}
        self._count = 1
        for node in self.nodes:
            node.call(balancers.balancer_start)
            node.balancer.add_network(self.net.id)
            self.start(node)

    def start(self, node: Node) -> None:
        """Start the policies of a node, from its file if it has one."""
        path = node.settings.run_dir / "policies"
        node.call(policing.policy_start, path, self.net.id, self.members[node])

    def box(self, node: Node, owner: Owner | None = None, **more: Any) -> Box:
        """Return a new container that echoes on :data:`PORTS`."""
        self._count += 1
        v4, v6 = f"10.0.0.{self._count}", f"fd00:1::{self._count}"
        process = self.world.attach(node, self.net, f"{v4}/16", f"{v6}/64", **more)
        self.world.gossip()
        process.call(policy_traffic.echo, PORTS)
        box = Box(node, process, v4, v6, list(self.world.endpoints)[-1])
        if owner is not None:
            self.own((box, owner))
        return box

    def own(self, *owners: tuple[Box, Owner | None], nodes: Any = None) -> None:
        """Tell the nodes who has the addresses of containers."""
        for node in nodes or self.nodes:
            members = {
                ipaddress.ip_address(address): NetworkMember(owner=owner, local=box.node is node)
                for box, owner in owners
                for address in (box.v4, box.v6)
            }
            self.members[node] |= members
            node.call(policing.policy_update, members=members)

    def describe(
        self,
        mode: str,
        services: Mapping[str, Mapping[str, str]],
        targets: Mapping[str, str] | None = None,
        nodes: Any = None,
    ) -> float:
        """Send the mode, service labels and targets; return the longest duration.

        Labels are keyed by service name, which is also the service id.
        """
        spec = NetworkSpec(annotations=Annotations(labels={MODE: mode}))
        network = Network(id=self.net.id, spec=spec)
        described = {
            name: describe(network, Annotations(name=name, labels=labels), TaskSpec())
            for name, labels in services.items()
        }
        policy = pb.NetworkPolicy(
            network_id=network.id, mode=mode, complete=True, services=described, targets=targets
        )
        message = pb.WatchPoliciesResponse(network_ids=[network.id], networks=[policy])
        data = message.SerializeToString()
        return max(node.call(policing.policy_update, data) for node in nodes or self.nodes)

    def virtual(self, vip: str, box: Box) -> None:
        """Give a container a virtual address."""
        target = ipaddress.ip_address(box.v6 if ":" in vip else box.v4)
        for node in self.nodes:
            gateway = self.net.subnet_of(target).gateway if node is box.node else None
            backend = Backend(frontend=ipaddress.ip_address(vip), target=target, gateway=gateway)
            node.balancer.put_backend(self.net.id, vip, backend)

    def recorded(self, name: str) -> dict[tuple[Any, ...], int]:
        """Return the connections in a set of both routers."""
        found: dict[tuple[Any, ...], int] = {}
        for node in self.nodes:
            text = node.in_router(self.net, f"nft -j list set inet overswarm-policy {name}")
            for item in json.loads(text)["nftables"][1]["set"].get("elem", ()):
                key = tuple(item["elem"]["val"]["concat"])
                found[key] = found.get(key, 0) + item["elem"]["counter"]["packets"]
        return found


@contextlib.contextmanager
def routers_in(directory: Path) -> Iterator[Routers]:
    with contextlib.closing(Overlay(directory / "w", watching=True)) as world:
        yield Routers(world)


def task(service: str) -> Owner:
    return Owner(service_id=service)
