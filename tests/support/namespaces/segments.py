"""Bridged networks on two nodes, and raw Ethernet frames in their containers."""

from __future__ import annotations

import contextlib
import select
import socket
from collections.abc import Iterator

from support.namespaces.overlay import Child, Node, Overlay, network_of
from support.namespaces.peers import start_probing
from swarm.linux.netns import in_netns

ETHER_TYPE = 0x88B5
"""Reserved for local experiments (IEEE 802)."""
BROADCAST = "ff:ff:ff:ff:ff:ff"
_SO_RCVBUFFORCE = 33


class Segment:
    """A bridged network with containers ``a`` and ``b`` on node one, and ``c`` and ``d`` on two.

    They have the addresses .2 to .5, but ``d`` is in a second IPv4 subnet.
    """

    def __init__(self, world: Overlay, nodes: tuple[Node, Node] | None = None, **settings) -> None:
        self.world = world
        self.net = network_of(1, "10.0.1.0/24", "10.1.1.0/24", "fd00:1::/64", l2=True, **settings)
        self.one, self.two = self.nodes = nodes or world.pair()
        for node in self.nodes:
            node.plane.put_network(self.net)
        self.a = world.attach(self.one, self.net, "10.0.1.2/24", "fd00:1::2/64")
        self.b = world.attach(self.one, self.net, "10.0.1.3/24", "fd00:1::3/64")
        self.c = world.attach(self.two, self.net, "10.0.1.4/24", "fd00:1::4/64")
        self.d = world.attach(self.two, self.net, "10.1.1.5/24", "fd00:1::5/64")
        self.gossip()

    def gossip(self) -> None:
        self.world.gossip()
        for node in self.nodes:
            start_probing(node, self.net.id)  # marks the peers as ours

    def drift(self) -> list[int]:
        results = [node.plane.check() for node in self.nodes]
        assert not any(result.failures for result in results), results
        return [result.drift for result in results]


class Tap:
    """A packet socket on an interface, for one Ethernet type."""

    def __init__(self, sock: socket.socket) -> None:
        self.socket = sock
        self.mac = sock.getsockname()[4].hex(":")

    def send(self, target: str, data: bytes = b"x", *, source: str = "", count: int = 1) -> None:
        header = bytes.fromhex((target + (source or self.mac)).replace(":", ""))
        for _ in range(count):
            self.socket.send(header + ETHER_TYPE.to_bytes(2) + data)

    def take(self, expected: int = 0) -> list[bytes]:
        """Wait for the expected number of frames; return their data, and any that soon follows."""
        found: list[bytes] = []
        poll = select.poll()
        poll.register(self.socket, select.POLLIN)
        while poll.poll(10_000 if len(found) < expected else 50):
            found.append(self.socket.recv(2000)[14:])
        return found


@contextlib.contextmanager
def taps(*children: Child, ether_type: int = ETHER_TYPE) -> Iterator[list[Tap]]:
    """Open a tap on ``eth0`` of each child. It also sees frames for other MAC addresses."""
    with contextlib.ExitStack() as stack:
        made = []
        for child in children:
            with in_netns(child.netns):
                sock = stack.enter_context(socket.socket(socket.AF_PACKET, socket.SOCK_RAW))
                sock.bind(("eth0", ether_type))
            sock.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 32 << 20)
            made.append(Tap(sock))
        yield made


def counts(found: list[Tap], *expected: int) -> tuple[int, ...]:
    return tuple(len(tap.take(number)) for tap, number in zip(found, expected, strict=True))
