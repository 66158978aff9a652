"""This node's entry among a network's peers."""

from unittest.mock import AsyncMock

import pytest

from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.handlers.networks import _own_peer


async def own_peer_after(error):
    call = AsyncMock()
    call.daemon.local.GossipStatus.side_effect = error
    return await _own_peer(call, "192.0.2.1")


async def test_a_node_is_no_peer_before_its_gossip_has_started():
    error = RefusedError(400, "gossip is not running", reason="FAILED_PRECONDITION")
    assert await own_peer_after(error) == []


async def test_other_errors_are_reported():
    with pytest.raises(RefusedError, match="away"):
        await own_peer_after(RefusedError(503, "the daemon is away"))
