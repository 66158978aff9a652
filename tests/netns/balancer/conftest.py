"""Two nodes with data plane and balancer."""

from __future__ import annotations

import importlib.util
import ipaddress
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from support.waiting import wait_until

from agent.balancer import Backend

HERE = Path(__file__).parent
CHILD = HERE / "child.py"


def _load(path: Path, name: str) -> ModuleType:
    spec = importlib.util.spec_from_file_location(name, path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module  # dataclasses and pickles look here
    spec.loader.exec_module(module)
    return module


dataplane_world = _load(HERE.parent / "dataplane" / "conftest.py", "dataplane_world")
dataplane_world.CHILD = CHILD
dataplane_world.Node.repair_delay = 0.02  # all periodic checks are an hour away


class Nodes:
    """Two nodes on one network, with the records that gossip would deliver."""

    def __init__(self, world: Any, net: Any) -> None:
        self.world = world
        self.net = net
        self.one, self.two = world.pair()
        for node in (self.one, self.two):
            node.plane("put_network", net)
            node.call("balancer_start")
            self.balance(node, "add_network", net.id)

    def balance(self, node: Any, name: str, *args: Any) -> Any:
        """Call a method of a node's balancer, and wait until it has applied what it knows."""
        return node.call("balance", name, *args)

    def box(self, node: Any, *addresses: str) -> Any:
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
                self.balance(node, "put_backend", self.net.id, f"{vip} {text}", backend)

    def local(self, node: Any, vip: str, text: str) -> None:
        """Tell a node that a backend is on it."""
        ip = ipaddress.ip_address(text)
        gateway = self.net.subnet_of(ip).gateway
        backend = Backend(frontend=ipaddress.ip_address(vip), target=ip, gateway=gateway)
        self.balance(node, "put_backend", self.net.id, f"{vip} {text}", backend)

    def gone(self, vip: str, *backends: str) -> None:
        """Remove backends on both nodes."""
        for node in (self.one, self.two):
            for text in backends:
                self.balance(node, "remove_backend", self.net.id, f"{vip} {text}")

    def await_no_connections(self, backend: str) -> None:
        """Wait until a backend has no connection."""
        for node in (self.one, self.two):
            self.await_connections(node, backend, 0)

    def await_connections(self, node: Any, backend: str, count: int) -> None:
        """Wait until a node has this many connections to a backend; one that was closed takes a moment to end."""
        ips = [ipaddress.ip_address(backend)]
        wait_until(
            lambda: self.balance(node, "count_connections", self.net.id, ips) == count,
            seconds=20,
            what=f"{backend} does not get to {count} connections",
            pause=0.01,
        )

    def await_drift(self, node: Any, count: int = 1) -> None:
        """Wait until a node has found and reverted this many changes by others."""
        wait_until(
            lambda: node.call("drift") >= count, seconds=20, what="nobody notices", pause=0.01
        )
        self.balance(node, "vips", self.net.id)

    def router(self, node: Any) -> str:
        return f"{node.settings.run_dir}/netns/{self.net.id[:12]}"

    def inside(self, node: Any, command: str) -> str:
        """Run a command in the network's router."""
        text: str = node.sh(f"nsenter --net={self.router(node)} sh -ec {command!r}")
        return text


@pytest.fixture
def nodes(tmp_path: Path, fast_path: bool) -> Iterator[Nodes]:
    """Two nodes, one network with 10.0.1.0/24 and fd00:1::/64."""
    if os.geteuid() != 0:
        pytest.skip("network namespaces need root")
    directory = tmp_path / "w"
    directory.mkdir()
    world = dataplane_world.World(directory, fast_path=fast_path)
    try:
        yield Nodes(world, dataplane_world.network_of(1, "10.0.1.0/24", "fd00:1::/64"))
    finally:
        world.close()
