"""A restarted agent keeps the routers' programs if they are right, and replaces all others."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from netns.dataplane.test_fast_path import FastPathNodes
from support.namespaces import dataplanes
from support.namespaces.overlay import Overlay, network_of

from agent.dataplane.names import vxlan_name
from agent.fastpath import libbpf, tc, tunnels, uplink_name
from agent.fastpath.fastpath import PROGRAMS
from agent.linux import ethtool
from agent.linux.rtnetlink import RouteSocket
from swarm.linux.netns import in_netns

pytestmark = [pytest.mark.netns, pytest.mark.long]


@pytest.fixture
def world(tmp_path: Path) -> Iterator[Overlay]:
    with contextlib.closing(Overlay(tmp_path / "w")) as world:
        yield world


def _program(router: str) -> int:
    with in_netns(router), RouteSocket() as netlink:
        program = tc.program_id(netlink, tc.SHARED_INGRESS)
    assert program
    return program


def _cache(router: str) -> int:
    with libbpf.maps_of(_program(router)) as maps:
        return libbpf.id_of_map(maps["slots"])


def _start_keeps_programs(site: FastPathNodes) -> bool:
    """Run node one's agent for a while, and check that it controls a working fast path."""
    one = site.one
    before = _program(site.routers[0])
    one.start()
    one.plane.reconcile(site.world.wanted(one, site.net))
    with site.cached() as talk:
        chain = "chain c { type filter hook forward priority 0; drop; }"
        one.call(dataplanes.plane_nft, site.net.id, f"table inet t {{ {chain}; }}")
        assert not talk.arrives(seconds=0.01)
        one.call(dataplanes.plane_nft, site.net.id, "delete table inet t")
    one.stop()
    return _program(site.routers[0]) == before


@pytest.mark.parametrize("sealed", [False, True])
def test_only_intact_programs_of_the_same_build_stay(
    world: Overlay, tmp_path: Path, sealed: bool
) -> None:
    site = FastPathNodes(world, network_of, v6=sealed)
    one = site.one
    one.stop()
    assert _start_keeps_programs(site)
    assert _start_keeps_programs(site)

    one.in_router(site.net, "tc filter del block 2")
    assert not _start_keeps_programs(site)
    with in_netns(site.routers[0]), RouteSocket() as netlink:
        if sealed:
            tunnels.detach(netlink, [netlink.index(vxlan_name(*site.net.vnis))])
        else:  # A program of ours is in the wrong place.
            with libbpf._opened(_program(site.routers[0])) as program:
                netlink.request(tc.put_filter(tc.SHARED_EGRESS, program))
    assert not _start_keeps_programs(site)
    one.sh(f"ip link del {uplink_name(site.net.id[:12])}")
    assert not _start_keeps_programs(site)

    for path in PROGRAMS.glob("*.o"):
        shutil.copy(path, tmp_path)
    with (tmp_path / "host.o").open("ab") as file:
        file.write(b"another build")
    one.call(dataplanes.use_programs, tmp_path)
    cache = _cache(site.routers[0])
    assert not _start_keeps_programs(site)
    assert _cache(site.routers[0]) != cache
    assert _start_keeps_programs(site)


def test_a_router_that_is_sealed_or_unsealed_meanwhile_leaves_its_cache(world: Overlay) -> None:
    """The host's programs must never see the connections of a sealed router."""
    site = FastPathNodes(world, network_of)
    one, router = site.one, site.routers[0]
    for offload in (False, True):
        one.stop()
        before = _cache(router)
        with in_netns(router):
            ethtool.set_checksum_offload(vxlan_name(*site.net.vnis), on=offload)
        one.start()
        one.plane.reconcile(world.wanted(one, site.net))
        assert _cache(router) != before
        with site.cached():
            pass
