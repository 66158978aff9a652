"""The fast path under a distribution's kernel.

With ``OVERSWARM_KERNEL=bullseye`` that is Linux 5.10, which lacks it.
"""

from __future__ import annotations

import platform
from typing import Any

import pytest
from kernel.test_encryption import PLAIN, SECRET, EncryptedNodes
from netns.dataplane import test_fast_path as dataplane
from netns.fastpath import test_balancer as balancer
from netns.fastpath import test_mesh as mesh
from support.namespaces import dataplanes, shell, wire
from support.namespaces.conversations import Conversation
from support.namespaces.overlay import Overlay

TOO_OLD = tuple(map(int, platform.release().split(".")[:2])) < (5, 14)


@pytest.fixture
def supported() -> None:
    if TOO_OLD:
        pytest.skip("the fast path needs Linux 5.14")


def test_an_encrypted_network_never_takes_it(world: Overlay, network: Any) -> None:
    """The plain network beside it does, unless the kernel is too old, which the node then says."""
    site = EncryptedNodes(world, network)
    world.gossip()
    site.capture()
    with Conversation(site.a.netns, site.b.netns, "10.0.1.3") as talk:
        assert not talk.bypasses([site.one.router(site.secret)], attempts=5)
    with Conversation(site.c.netns, site.d.netns, "10.0.2.3") as talk:
        assert talk.bypasses([site.one.router(site.plain)], attempts=20) != TOO_OLD
    kinds = wire.kinds(site.frames())
    assert kinds[f"vxlan {SECRET}"] == 0 < min(kinds["esp-in-udp"], kinds[f"vxlan {PLAIN}"])
    assert ("Linux 5.14" if TOO_OLD else "on") in site.one.call(dataplanes.plane_fast_path)


@pytest.mark.release
def test_connections(world: Overlay, network: Any, supported: None) -> None:
    site = dataplane.FastPathNodes(world, network)
    dataplane.test_packets_look_like_those_of_the_ordinary_path(site)
    site.a.call(shell.set_checksum_offload, "eth0", on=True)
    dataplane.test_the_counters_include_it_and_survive_a_restart(site)
    dataplane.test_an_entry_admits_nothing_else(site, network)


@pytest.mark.release
def test_offloads_and_changes(world: Overlay, network: Any, supported: None) -> None:
    site = dataplane.FastPathNodes(world, network)
    dataplane.test_connections_within_a_node(site)
    dataplane.test_connections_take_it_with_and_without_offloads(site)
    dataplane.test_every_change_takes_effect_at_once(site)


@pytest.mark.release
def test_an_engine_as_the_peer(world: Overlay, network: Any, supported: None) -> None:
    dataplane.test_an_engines_bridge_is_a_peer(world, network)


def test_virtual_addresses(nodes: Any, supported: None) -> None:
    balancer.test_virtual_addresses_are_translated_until_the_backend_is_removed(nodes)


@pytest.mark.release
def test_connection_tracking(nodes: Any, supported: None) -> None:
    balancer.test_connection_tracking_copes_with_the_packets_that_it_misses(nodes)


@pytest.mark.release
def test_the_routing_mesh(nodes: Any, supported: None) -> None:
    mesh.test_both_nodes_take_it_and_keep_the_clients_address(mesh.Mesh(nodes))
