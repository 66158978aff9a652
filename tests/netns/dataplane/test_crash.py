"""Kills the agent before each operation of each call, and checks that the next agent recovers."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from support.namespaces import dataplanes
from support.namespaces.overlay import Overlay

from agent.dataplane import WantedState

pytestmark = [pytest.mark.netns, pytest.mark.long]

MAX_STEPS = 80
"""More operations than any call has."""


class CrashingNode:
    """A node with a network and one container; another container is attached by the tests."""

    def __init__(self, world: Overlay, network: Any) -> None:
        self.net = network(1, "10.0.1.0/24", "fd00:1::/64")
        self.node, _ = world.pair(planes=0)
        self.container = world.container()
        old = world.endpoint(self.net, world.container(), "10.0.1.2/24", "fd00:1::2/64")
        self.new = world.endpoint(self.net, self.container, "10.0.1.3/24", "fd00:1::3/64", out=True)
        self.without = WantedState(networks=(self.net,), endpoints=(old,))
        self.with_it = replace(self.without, endpoints=(old, self.new))
        self.reconcile(self.without)
        self.clean = self.node.inventory()

    def crash(self, before: WantedState, step: int, name: str, argument: Any) -> bool:
        """Let an agent reconcile and kill it in a call; return whether that had so many steps."""
        killed: bool = self.node.call(
            dataplanes.crash, self.node.settings, before, step, name, argument
        )
        return killed

    def reconcile(self, wanted: WantedState) -> None:
        """Let a new agent reconcile; repeating it changes nothing."""
        first, second, check = self.node.call(
            dataplanes.reconcile_and_stop, self.node.settings, wanted
        )
        assert first.failed == second.failed == check.failures == ()
        assert (second.operations, check.drift) == (0, 0)
        assert set(first.adopted + first.attached) == {each.id for each in wanted.endpoints}

    def assert_clean(self, step: int) -> None:
        """Check that a new agent removes everything of the crashed call."""
        self.reconcile(self.without)
        assert self.node.inventory() == self.clean, f"after step {step}"
        assert self.container.sh("ip -o link | grep -v 'lo:' || true") == "", f"after step {step}"


@pytest.fixture
def site(world: Overlay, network: Any) -> CrashingNode:
    return CrashingNode(world, network)


@pytest.mark.parametrize("wanted", [True, pytest.param(False, marks=pytest.mark.release)])
def test_a_crash_while_attaching(site: CrashingNode, wanted: bool) -> None:
    """The next agent completes the attach if it is wanted, and removes every trace if not."""
    for step in range(MAX_STEPS):
        killed = site.crash(site.without, step, "attach", site.new)
        if wanted:
            site.reconcile(site.with_it)
            for address in ("10.0.1.2", "fd00:1::2"):
                assert site.container.ping(address, timeout=2) == 1
            assert "default via" in site.container.sh("ip route")
        site.assert_clean(step)
        if not killed:
            break
    assert 15 < step < MAX_STEPS


@pytest.mark.release
def test_a_crash_while_detaching(site: CrashingNode) -> None:
    """The endpoint still works if it is wanted again."""
    for step in range(MAX_STEPS):
        site.reconcile(site.with_it)
        killed = site.crash(site.with_it, step, "detach", site.new.id)
        if step % 2:
            site.reconcile(site.with_it)
            assert site.container.ping("10.0.1.2", timeout=2) == 1
        site.assert_clean(step)
        if not killed:
            break
    assert 0 < step < MAX_STEPS


@pytest.mark.release
@pytest.mark.parametrize("wanted", [True, False])
def test_a_crash_while_creating_a_network(site: CrashingNode, network: Any, wanted: bool) -> None:
    other = network(2, "10.0.2.0/24", "10.1.2.0/24", "fd00:2::/64")
    for step in range(MAX_STEPS):
        killed = site.crash(site.without, step, "put_network", other)
        if wanted:
            site.reconcile(replace(site.without, networks=(site.net, other)))
        site.assert_clean(step)
        if not killed:
            break
    assert 15 < step < MAX_STEPS
