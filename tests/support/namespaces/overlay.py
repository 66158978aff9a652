"""Nodes, containers and networks for data plane tests, each in a network namespace of its own."""

from __future__ import annotations

import contextlib
import ipaddress
import itertools
import pickle
import re
import shlex
import shutil
import struct
import subprocess
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Concatenate, ParamSpec, TypeVar, cast

from agent.balancer import Balancer
from agent.dataplane import (
    Dataplane,
    DataplaneSettings,
    LocalEndpoint,
    OverlayNetwork,
    OverlaySubnet,
    RemoteEndpoint,
    WantedState,
)
from agent.dataplane.reconciler import Reconciler
from agent.endpoints import EndpointTable
from agent.ports.mesh import RoutingMesh
from support.harness.forks import Fork
from support.namespaces import balancers, dataplanes, packets, shell
from support.namespaces.peers import put_peer
from support.waiting import eventually
from swarm.linux.netns import NetnsDirectory

CHILD = Path(__file__).with_name("child.py")

P = ParamSpec("P")
T = TypeVar("T")


class Proxy:
    """Proxy for an object in a child process.

    Methods return their results, even if they are async.
    """

    def __init__(self, child: Child, dispatch: Callable[..., Any]) -> None:
        self._call = partial(child.call, dispatch)

    def __getattr__(self, method: str) -> Callable[..., Any]:
        if method.startswith("_"):
            raise AttributeError(method)
        return partial(self._call, method)


class Child:
    """A process in a network namespace of its own."""

    def __init__(self, role: str) -> None:
        self.process = self.spawn(role)
        self.call(shell.sh, "true")  # wait until its namespace exists

    @staticmethod
    def spawn(role: str) -> Any:
        """Start the process; in an emulated machine, pytest itself forks instead."""
        return Fork(CHILD, role)

    @property
    def netns(self) -> str:
        return f"/proc/{self.process.pid}/ns/net"

    def call(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a function in the process; return its result, or raise its error."""
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        data = pickle.dumps((function, args, kwargs))
        self.process.stdin.write(struct.pack("!I", len(data)) + data)
        self.process.stdin.flush()
        head = self.process.stdout.read(4)
        assert head, f"the child process ended during {function.__name__}"
        good, value = pickle.loads(self.process.stdout.read(struct.unpack("!I", head)[0]))
        if not good:
            raise value
        return value

    def ping(self, address: object, **kwargs: Any) -> int:
        """Ping and return the number of answers."""
        return self.call(packets.ping, str(address), **kwargs)

    def sh(self, command: str) -> str:
        """Run a shell command in its namespace."""
        return self.call(shell.sh, command)

    def kill(self) -> None:
        """Kill the process."""
        self.process.kill()
        self.close()

    def close(self) -> None:
        """End the process."""
        for pipe in (self.process.stdin, self.process.stdout):
            if pipe is not None and not pipe.closed:
                pipe.close()
        try:
            self.process.wait(10)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait(10)


class Node(Child):
    """A host on the underlay, with a run directory for a data plane."""

    repair_delay = 3600.0
    """Most tests ask for a check themselves, and count what it repairs."""

    def __init__(self, number: int, run_dir: Path, *, v6: bool, fast_path: bool = True) -> None:
        super().__init__("node")
        self.plane = cast(Dataplane, Proxy(self, dataplanes.plane))
        self.balancer = cast(Balancer, Proxy(self, balancers.balance))
        self.mesh = cast(RoutingMesh, Proxy(self, balancers.mesh))
        self.ingress = cast(EndpointTable, Proxy(self, balancers.endpoints))
        self.running = False
        text = f"2001:db8::{number}" if v6 else f"192.0.2.{number}"
        self.vtep = ipaddress.ip_address(text)
        self.settings = DataplaneSettings(
            vtep=self.vtep,
            run_dir=run_dir,
            check_interval=3600,
            repair_delay=self.repair_delay,
            raise_limits=False,
            fast_path=fast_path,
        )

    def start(self) -> None:
        """Start a data plane."""
        self.call(dataplanes.plane_start, self.settings)
        self.running = True

    def in_worker(self, step: Callable[Concatenate[Reconciler, ...], T], *args: Any) -> T:
        """Call a function with the reconciler, such as those of ``support.namespaces.peers``."""
        return self.call(dataplanes.plane, "_call", step, *args)

    def stop(self) -> None:
        """Stop the data plane; the kernel's state stays."""
        self.call(dataplanes.plane_stop)
        self.running = False

    def restart(self) -> None:
        """Stop the data plane and start another one."""
        self.stop()
        self.start()

    def inventory(self) -> str:
        """Return what the node's network namespaces hold, without names and numbers that change."""
        text = self.sh(
            f"for n in {self.settings.run_dir}/netns/*; "
            f"do for c in 'ip -d link' 'ip addr' 'ip route' "
            "'ip -6 route' 'ip neigh show nud permanent' 'bridge fdb' 'nft -s list ruleset'; do "
            "nsenter --net=$n $c | sed 's/valid_lft.*//; s/^[0-9]*: //; "
            "s/ep[0-9a-f]*@if[0-9]*/port/; "
            "s/link-netns.*//; s/openvswitch.*//'; done; done; ip link; ip route; "
            "nft -s list ruleset"
        )
        # An uplink's indexes and MACs vary, and its operational state follows up to a second late.
        uplink = r"(?m)^(?:\d+: )?(fastpath|fp\w+)@if\d+:.*\n +link/ether .*"
        return re.sub(uplink, r"\1", text)

    def router(self, net: OverlayNetwork) -> str:
        """Return the path of a router's network namespace."""
        return str(self.settings.run_dir / "netns" / net.id[:12])

    @property
    def ipsec(self) -> str:
        """The path of the IPsec namespace."""
        return str(self.settings.run_dir / "netns/ipsec")

    def in_ipsec(self, command: str) -> str:
        """Run a shell command in the IPsec namespace."""
        return self.sh(f"nsenter --net={self.ipsec} sh -ec {shlex.quote(command)}")

    def encryption(self) -> Any:
        return self.call(dataplanes.encryption, self.ipsec)

    def in_router(self, net: OverlayNetwork, command: str) -> str:
        """Run a shell command in the router of a network."""
        return self.sh(f"nsenter --net={self.router(net)} sh -c {shlex.quote(command)}")


def _addresses_without_route(container: Child, endpoint: LocalEndpoint) -> set[str]:
    """Return the endpoint's IPv6 addresses that the container has, but that receive nothing yet.

    Even without duplicate address detection, the kernel adds their local routes in the background.
    """
    wanted = {address.ip.packed.hex() for address in endpoint.addresses if address.version == 6}
    if not wanted:
        return set()
    net = Path(f"/proc/{container.process.pid}/net")
    present = wanted.intersection((net / "if_inet6").read_text().split())
    return present.difference(re.findall(r"(?m)^(\w+) 80 ", (net / "ipv6_route").read_text()))


class Overlay:
    """The nodes and containers of a test, and the records about them that gossip would deliver."""

    def __init__(self, directory: Path, *, fast_path: bool = True, watching: bool = False) -> None:
        self.watching = watching  # nodes act on the kernel's notifications
        self.fast_path = fast_path
        directory.mkdir(exist_ok=True)
        self.directory = directory
        self.children: list[Child] = []
        self.nodes: list[Node] = []
        self.endpoints: dict[str, tuple[Node, LocalEndpoint]] = {}
        self._serials = itertools.count(1)

    def pair(
        self, *networks: OverlayNetwork, v6: bool = False, mtu: int = 1500, planes: int = 2
    ) -> tuple[Node, Node]:
        """Return two connected nodes.

        The first ``planes`` of them run a data plane with these networks.
        """
        one, two = self._node(1, v6=v6), self._node(2, v6=v6)
        one.sh(f"ip link add eth0 mtu {mtu} type veth peer name eth0 netns {two.process.pid}")
        two.sh(f"ip link set eth0 mtu {mtu}")
        self._start((one, two), planes, networks)
        return one, two

    def switched(
        self,
        *networks: OverlayNetwork,
        count: int = 2,
        v6: bool = False,
        port: int = 4789,
        planes: int = 2,
    ) -> tuple[Child, list[Node]]:
        """Return a switch with ports ``p1``, ``p2``, ..., and the attached nodes."""
        switch = self.container()
        switch.sh("ip link add br0 type bridge; ip link set br0 up")
        nodes = [self._node(number, v6=v6) for number in range(1, count + 1)]
        for number, node in enumerate(nodes, 1):
            node.settings = replace(node.settings, port=port)
            switch.sh(
                f"ip link add p{number} type veth peer name eth0 netns {node.process.pid}; "
                f"ip link set p{number} master br0 up"
            )
        self._start(nodes, planes, networks)
        return switch, nodes

    def _node(self, number: int, *, v6: bool) -> Node:
        run_dir = self.directory / f"node{len(self.nodes) + 1}"
        run_dir.mkdir()
        node = Node(number, run_dir, v6=v6, fast_path=self.fast_path)
        if self.watching:
            node.settings = replace(node.settings, repair_delay=0.02)
        self.nodes.append(node)
        self.children.append(node)
        return node

    @staticmethod
    def _start(nodes: Sequence[Node], planes: int, networks: Iterable[OverlayNetwork]) -> None:
        for node in nodes:
            suffix = "/64 dev eth0 nodad" if node.vtep.version == 6 else "/24 dev eth0"
            node.sh(f"ip link set eth0 up; ip addr add {node.vtep}{suffix}")
        for node in nodes[:planes]:
            node.start()
            for network in networks:
                node.plane.put_network(network)

    def container(self) -> Child:
        """Return a container: a process in a namespace where not even ``lo`` is up."""
        child = Child("container")
        self.children.append(child)
        return child

    def endpoint(
        self,
        network: OverlayNetwork,
        container: Child,
        *addresses: str,
        ifname: str = "eth0",
        out: bool = False,
        mesh: Iterable[str] = (),
        may_route: bool = False,
    ) -> LocalEndpoint:
        """Return an endpoint with a MAC address like Docker's; ``out``: it has outbound access."""
        serial = next(self._serials)
        parsed = tuple(ipaddress.ip_interface(address) for address in addresses)
        tail = parsed[0].ip.packed[-4:]
        return LocalEndpoint(
            id=f"{serial:012x}".ljust(64, "0"),
            network_id=network.id,
            container=f"c{serial}",
            netns=container.netns,
            ifname=ifname,
            mac="02:42:" + tail.hex(":"),
            addresses=parsed,
            default_route=out,
            mesh_protocols=frozenset(mesh),
            may_route=may_route,
        )

    def attach(
        self,
        node: Node,
        network: OverlayNetwork,
        *addresses: str,
        container: Child | None = None,
        **kwargs: Any,
    ) -> Child:
        """Attach a (new) container to a network on a node, and return it."""
        container = container or self.container()
        endpoint = self.endpoint(network, container, *addresses, **kwargs)
        node.plane.attach(endpoint)
        self.endpoints[endpoint.id] = (node, endpoint)
        eventually(partial(_addresses_without_route, container, endpoint), set())
        return container

    def gossip(self) -> None:
        """Tell all nodes about the endpoints of the others."""
        for owner, endpoint in self.endpoints.values():
            for node in self.nodes:
                if node is owner or not node.running:
                    continue
                for peer in self.peers_of(owner, endpoint):
                    node.in_worker(put_peer, peer)
        self.await_associations()

    def await_associations(self) -> None:
        """Wait until the nodes that have keys and know each other can encrypt to each other."""

        def pending() -> list[object]:
            links = {n.vtep: n.in_worker(dataplanes.link_formats) for n in self.nodes if n.running}
            return [
                (vtep, peer)
                for vtep, formats in links.items()
                for peer, format_ in formats.items()
                if format_ != "esp-in-udp" and vtep in links.get(peer, ())
            ]

        eventually(pending, [], seconds=10)

    @staticmethod
    def peers_of(owner: Node, endpoint: LocalEndpoint) -> list[RemoteEndpoint]:
        """Return what other nodes are told about an endpoint."""
        is_alive = owner.running and owner.process.poll() is None
        mtu_limit = owner.plane.mtu_limit(endpoint.network_id) if is_alive else 0
        return [
            RemoteEndpoint(
                network_id=endpoint.network_id,
                ip=address.ip,
                prefixlen=address.network.prefixlen,
                mac=endpoint.mac,
                vtep=owner.vtep,
                esp_in_udp=owner.settings.esp_in_udp,
                mtu_limit=mtu_limit,
            )
            for address in endpoint.addresses
        ]

    def kill(self, node: Node) -> Node:
        """Kill a node's process; return a new one in the same namespace, without a data plane."""
        new = Node(int(str(node.vtep)[-1]), node.settings.run_dir, v6=node.vtep.version == 6)
        new.settings = node.settings
        new.call(shell.join, node.process.pid)
        node.kill()
        self.children.append(new)
        self.nodes[self.nodes.index(node)] = new
        for name, (owner, endpoint) in self.endpoints.items():
            if owner is node:
                self.endpoints[name] = (new, endpoint)
        return new

    def wanted(self, node: Node, *networks: OverlayNetwork) -> WantedState:
        """Return what a data plane that starts anew on a node is told."""
        owned = self.endpoints.values()
        return WantedState(
            networks=networks,
            endpoints=tuple(endpoint for owner, endpoint in owned if owner is node),
            peers=tuple(
                peer
                for owner, endpoint in owned
                if owner is not node
                for peer in self.peers_of(owner, endpoint)
            ),
        )

    def close(self) -> None:
        """Remove everything, also after a failed test."""
        with contextlib.ExitStack() as closing:
            for child in reversed(self.children):
                closing.callback(child.close)
                closing.callback(_destroy, child)
        for directory in self.directory.iterdir():
            NetnsDirectory(directory / "netns").remove_directory()  # after a failed test
        shutil.rmtree(self.directory)


def _destroy(child: Child) -> None:
    if child.process.poll() is None and isinstance(child, Node):
        # There may be no data plane, or the test may have killed it.
        with contextlib.suppress(IndexError, AssertionError):
            child.plane.destroy()


def network_of(number: int = 1, *cidrs: str, **kwargs: Any) -> OverlayNetwork:
    """Return a network; the i-th IPv4 range gets VNI 4096 + 16 * number + i."""
    subnets = []
    for i, cidr in enumerate(cidrs or (f"10.0.{number}.0/24",)):
        parsed = ipaddress.ip_network(cidr)
        vni = 4096 + 16 * number + i if parsed.version == 4 else None
        subnets.append(OverlaySubnet(cidr=parsed, gateway=parsed.network_address + 1, vni=vni))
    return OverlayNetwork(
        id=f"net{number}".ljust(25, "x"), name=f"net{number}", subnets=tuple(subnets), **kwargs
    )
