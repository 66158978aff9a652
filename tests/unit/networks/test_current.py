"""When the start of a node's networks counts as stalled."""

import asyncio
from types import SimpleNamespace

import pytest
from support.samples.networks import current_networks

from swarm.timing import DATAPLANE_TIMEOUT

pytestmark = pytest.mark.usefixtures("virtual_clock")


@pytest.mark.parametrize("has_failed", [False, True])
async def test_slow_steps_are_progress_unless_they_are_retries(has_failed):
    networks = current_networks()
    networks.set_failure("refused" if has_failed else "")
    for step in "abc":
        networks.waiting_for(step)
        await asyncio.sleep(DATAPLANE_TIMEOUT - 1)
    assert networks.is_stalled is has_failed


async def test_a_stall_names_its_step_and_lasts_until_the_networks_run():
    networks = current_networks()
    networks.waiting_for("the firewall")
    await asyncio.wait_for(networks.settled(), DATAPLANE_TIMEOUT + 2)
    assert "wait for the firewall" in networks.stalled_start
    networks.waiting_for("the mesh")
    await asyncio.sleep(3)
    assert "wait for the mesh" in networks.stalled_start
    networks.set_running(SimpleNamespace(is_stalled=False))
    assert not networks.is_stalled
    assert not networks.stalled_start


async def test_a_last_step_can_stall_although_the_networks_run():
    networks, loaded = current_networks(SimpleNamespace(is_stalled=False)), asyncio.Event()
    step = asyncio.create_task(networks.finish_start("the driver", loaded.wait))
    await asyncio.sleep(DATAPLANE_TIMEOUT + 2)
    assert networks.is_stalled
    assert "wait for the driver" in networks.stalled_start
    loaded.set()
    await step
    assert not networks.is_stalled


async def test_a_long_takeover_is_no_stall_while_it_advances():
    routers = []
    networks = current_networks(adopted=lambda: len(routers))
    networks.waiting_for("the containers' interfaces")
    for router in "abc":
        routers.append(router)
        await asyncio.sleep(DATAPLANE_TIMEOUT - 1)
        assert networks.is_starting
    await asyncio.sleep(DATAPLANE_TIMEOUT)
    assert networks.is_stalled
    assert not networks.is_starting
