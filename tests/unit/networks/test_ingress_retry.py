"""A node that could not join the ingress network tries again without a message from a manager."""

import asyncio
from contextlib import asynccontextmanager
from unittest.mock import Mock

import pytest

from agent.lifecycle.supervision import cancel
from agent.networks import ingress as module
from swarm import model
from swarm.errors import HostError

NETWORK = model.Network(id="n1", spec=model.NetworkSpec(ingress=True))
NODE = model.Node(
    attachments=(model.NetworkAttachment(network=NETWORK, addresses=("10.0.0.2/24",)),)
)


@pytest.mark.parametrize("step", ["network", "record"])
async def test_a_failed_join_is_repeated_until_it_succeeds(step, monkeypatch):
    monkeypatch.setattr(module, "RETRY_DELAY", 0)
    failures = [HostError("the MTU is too small")] * 3
    joined = asyncio.Event()

    def attempt(current):
        if current == step and failures:
            raise failures.pop()
        if current == "record":
            joined.set()

    @asynccontextmanager
    async def use(_):
        attempt("network")
        yield Mock()

    mesh = Mock(peer_record=lambda: attempt("record"), leave=lambda: asyncio.sleep(0))
    ingress = module.Ingress(mesh, Mock(), use, NODE)
    task = asyncio.create_task(ingress.run())
    await ingress.update()
    assert ingress.updates.error == "published ports: the MTU is too small"
    await joined.wait()
    assert not ingress.updates.error
    await cancel(task)
