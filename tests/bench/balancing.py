"""Connections and bytes through a virtual address and through the routing mesh, against direct.

Two nodes of ours over one veth. Through a virtual address: a container asks a backend on the other
node. Through the mesh: a client outside of the cluster asks one node, and a backend on the other
node answers it by the way it came. The floor of the first is the same backend under its own
address; that of the second a program on the node itself, asked by the same client over the same
link.
"""

from __future__ import annotations

import tempfile
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

from support.namespaces import service_traffic, shell
from support.namespaces.balanced import Nodes
from support.namespaces.ingress import Ingress
from support.namespaces.overlay import Overlay, network_of

from bench.rounds import alternate, compare
from bench.table import Row, progress
from bench.traffic import tcp

ROUNDS = 16
CONNECTIONS = 400
VIP, BACKEND, PORT, IPERF = "10.0.1.200", "10.0.1.12", 8000, 5201


def run() -> Sequence[Row]:
    """Measure both, alternately with their floors."""
    with tempfile.TemporaryDirectory(prefix="swarm-bench-") as folder:
        world = Overlay(Path(folder), watching=True)
        try:
            nodes = Nodes(world, network_of(1, "10.0.1.0/24", "fd00:1::/64"))
            return [*_virtual(nodes), *_published(Ingress(nodes))]
        finally:
            world.close()


def _virtual(nodes: Nodes) -> list[Row]:
    client = nodes.box(nodes.one, "10.0.1.2/24")
    backend = nodes.box(nodes.two, f"{BACKEND}/24")
    backend.call(service_traffic.answer, BACKEND, "b", PORT)
    nodes.service(VIP, BACKEND)
    floor = "the backend's own address"
    rows = [
        *_rates("virtual address", client, (VIP, PORT), client, (BACKEND, PORT), floor),
        _bytes("virtual address", client, backend, VIP, BACKEND, floor),
    ]
    nodes.gone(VIP, BACKEND)
    return rows


def _published(ingress: Ingress) -> list[Row]:
    address = "10.0.1.22"
    ingress.task(ingress.pair.two, address, "b")
    ingress.record(ingress.pair.two, address)
    entry = "198.51.100.1"
    ingress.pair.one.call(service_traffic.answer, entry, "host", 9000)
    floor = "a program on the node itself"
    return _rates(
        "routing mesh", ingress.client, (entry, 30080), ingress.client, (entry, 9000), floor
    )


def _rates(
    what: str, one: Any, ours: tuple[str, int], other: Any, bare: tuple[str, int], floor: str
) -> list[Row]:
    """Measure connections a second, one after the other: connect, one line, close."""
    rate = service_traffic.connections_per_second
    measures = {
        what: partial(one.call, rate, *ours, CONNECTIONS),
        floor: partial(other.call, rate, *bare, CONNECTIONS),
    }
    progress(what)
    rates = alternate(measures, ROUNDS)
    return [compare(f"connections, {what}", rates[what], rates[floor], unit="/s", peer=floor)]


def _bytes(what: str, client: Any, backend: Any, ours: str, bare: str, floor: str) -> Row:
    # The server is bound to its own address in both cases.
    stream = partial(tcp, client, _Bound(backend, bare))
    rates = alternate({address: partial(stream, address) for address in (ours, bare)}, ROUNDS)
    return compare(f"TCP, one stream, {what}", rates[ours], rates[bare], unit="Gbit/s", peer=floor)


class _Bound:
    """A box whose servers listen on one address, whatever address clients are to ask."""

    def __init__(self, box: Any, address: str) -> None:
        self._box, self._address = box, address

    def call(self, function: Any, *args: Any) -> Any:
        """Call a function of the box."""
        if function is shell.start:
            words = list(args[0])
            words[words.index("-B") + 1] = self._address
            return self._box.call(function, words)
        return self._box.call(function, *args)
