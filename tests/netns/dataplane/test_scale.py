"""A node with 1500 containers on one network."""

from __future__ import annotations

import ipaddress
import statistics
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from support.namespaces import packets, shell, stopwatch
from support.namespaces.overlay import Overlay
from support.namespaces.peers import set_peers

from agent.dataplane import LocalEndpoint, RemoteEndpoint, WantedState
from agent.dataplane.kernel import preflight
from agent.linux.sysctl import ROOT

pytestmark = [pytest.mark.netns, pytest.mark.long]

FEW, MANY, PEERS = 20, 1500, 5000


def endpoints_of(net: Any, paths: list[str]) -> list[LocalEndpoint]:
    """Return an endpoint for each namespace."""
    found = []
    for i, path in enumerate(paths):
        ip = net.subnets[0].cidr.network_address + 10 + i
        found.append(
            LocalEndpoint(
                id=f"{i:012x}".ljust(64, "0"),
                network_id=net.id,
                container=f"c{i}",
                netns=path,
                ifname="eth0",
                mac="02:42:" + ip.packed.hex(":"),
                addresses=(ipaddress.ip_interface(f"{ip}/16"),),
            )
        )
    return found


def peers_of(net: Any, count: int, vtep: str) -> list[RemoteEndpoint]:
    """Return remote endpoints that do not exist."""
    first = net.subnets[0].cidr.network_address + 20000
    return [
        RemoteEndpoint(
            network_id=net.id,
            ip=first + i,
            prefixlen=16,
            mac="02:42:" + (first + i).packed.hex(":"),
            vtep=ipaddress.ip_address(vtep),
        )
        for i in range(count)
    ]


@contextmanager
def raised_limits() -> Iterator[None]:
    """Raise the host's limits as the agent does. All namespaces share the neighbour limit."""
    files = [ROOT / path for path, _ in preflight.LIMITS]
    before = [(file, file.read_text("ascii")) for file in files if file.exists()]
    try:
        with tempfile.TemporaryDirectory() as run_dir:
            assert list(preflight.check_limits(Path(run_dir), raise_them=True)) == []
        yield
    finally:
        for file, text in before:
            file.write_text(text, "ascii")


@pytest.fixture
def large_host() -> Iterator[None]:
    with raised_limits():
        yield


@pytest.mark.release
@pytest.mark.usefixtures("large_host")
def test_fifteen_hundred_containers_on_one_network_and_host(
    world: Overlay, network: Any, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """All containers connect, a restart loses no packet, and attaching does not slow down."""
    net = network(1, "10.7.0.0/16")
    one, two = world.pair(net)
    far = world.attach(two, net, "10.7.0.3/16")
    directory = str(tmp_path / "containers")
    paths = one.call(shell.create_namespaces, MANY, directory)
    try:
        endpoints = endpoints_of(net, paths)
        took = one.call(stopwatch.timed, "attach", endpoints)
        known = [*world.wanted(one, net).peers, *peers_of(net, PEERS, "192.0.2.9")]
        start = time.perf_counter()
        assert one.in_worker(set_peers, net.id, known) == ()
        programmed = time.perf_counter() - start
        mine = [peer for endpoint in endpoints for peer in world.peers_of(one, endpoint)]
        assert two.in_worker(set_peers, net.id, mine) == ()
        addresses = [str(endpoint.addresses[0].ip) for endpoint in endpoints]
        ring = list(zip(paths, [*addresses[1:], addresses[0]], strict=True))
        assert one.call(packets.reach, ring) == []
        assert one.call(packets.reach, [(path, "10.7.0.3") for path in paths]) == []
        assert all(far.ping(addresses[i]) for i in (0, MANY // 2, MANY - 1))
        far.call(packets.ping_start, addresses[MANY // 2])
        start = time.perf_counter()
        one.restart()
        wanted = WantedState(networks=(net,), endpoints=tuple(endpoints), peers=tuple(known))
        report = one.plane.reconcile(wanted)
        again = time.perf_counter() - start
        sent, answered = far.call(packets.ping_stop)
        assert (len(report.adopted), report.operations, report.failed) == (MANY, 0, ())
        assert sent == answered > 0
        start = time.perf_counter()
        assert one.plane.check().drift == 0
        checked = time.perf_counter() - start
        start = time.perf_counter()
        one.plane.destroy()
        gone = time.perf_counter() - start
    finally:
        one.call(shell.remove_namespaces, directory)
    early = statistics.median(took[:FEW]) * 1000
    late = statistics.median(took[-FEW:]) * 1000
    with capsys.disabled():
        print(  # noqa: T201  # the figures are what this test is for
            f"\n  attach: {early:.1f} ms at {FEW}, {late:.1f} ms at {MANY}; {PEERS} peers: "
            f"{programmed * 1e6 / PEERS:.0f} us each; restart and reconcile: {again:.1f} s, "
            f"{sent - answered} of {sent} packets lost; check: {checked:.1f} s; "
            f"destroy: {gone:.1f} s"
        )
    # Generous: the machine may be busy. A quadratic step shows as a factor of a hundred.
    assert late < 5 * early + 20
