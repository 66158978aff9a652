"""Two nodes with data plane and balancer."""

from __future__ import annotations

import ipaddress
from typing import Any

from agent.balancer import Backend
from support.namespaces import balancers
from support.namespaces.overlay import Child, Node, Overlay
from support.waiting import wait_until


class Nodes:
    """Two nodes on one network, with the records that gossip would deliver."""

    def __init__(self, world: Overlay, net: Any) -> None:
        self.world = world
        self.net = net
        self.one, self.two = world.pair()
        for node in (self.one, self.two):
            node.plane.put_network(net)
            node.call(balancers.balancer_start)
            node.balancer.add_network(net.id)

    def box(self, node: Node, *addresses: str) -> Child:
        """Return a container on a node."""
        made = self.world.attach(node, self.net, *addresses)
        self.world.gossip()
        return made

    def service(self, vip: str, *backends: str, serving: bool = True, **more: Any) -> None:
        """Add backends on both nodes, with further fields of :class:`Backend`."""
        for node in (self.one, self.two):
            for text in backends:
                ip = ipaddress.ip_address(text)
                front = ipaddress.ip_address(vip)
                backend = Backend(frontend=front, target=ip, serving=serving, **more)
                node.balancer.put_backend(self.net.id, f"{vip} {text}", backend)

    def local(self, node: Node, vip: str, text: str) -> None:
        """Tell a node that a backend is on it."""
        ip = ipaddress.ip_address(text)
        gateway = self.net.subnet_of(ip).gateway
        backend = Backend(frontend=ipaddress.ip_address(vip), target=ip, gateway=gateway)
        node.balancer.put_backend(self.net.id, f"{vip} {text}", backend)

    def gone(self, vip: str, *backends: str) -> None:
        """Remove backends on both nodes."""
        for node in (self.one, self.two):
            for text in backends:
                node.balancer.remove_backend(self.net.id, f"{vip} {text}")

    def await_no_connections(self, backend: str) -> None:
        """Wait until a backend has no connection."""
        for node in (self.one, self.two):
            self.await_connections(node, backend, 0)

    def await_connections(self, node: Node, backend: str, count: int) -> None:
        """Wait until a node has this many connections to a backend.

        A closed connection takes a moment to end.
        """
        ips = [ipaddress.ip_address(backend)]
        wait_until(
            lambda: node.balancer.count_connections(self.net.id, ips) == count,
            seconds=20,
            what=f"{backend} does not get to {count} connections",
            pause=0.01,
        )

    def await_drift(self, node: Node, count: int = 1) -> None:
        """Wait until a node has found and reverted this many changes by others."""
        wait_until(
            lambda: node.call(balancers.drift) >= count,
            seconds=20,
            what="nobody notices",
            pause=0.01,
        )
        node.balancer.vips(self.net.id)

    def router(self, node: Node) -> str:
        return f"{node.settings.run_dir}/netns/{self.net.id[:12]}"

    def inside(self, node: Node, command: str) -> str:
        """Run a command in the network's router."""
        text: str = node.sh(f"nsenter --net={self.router(node)} sh -ec {command!r}")
        return text
