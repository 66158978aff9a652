"""The fast path with a stock Docker engine as the peer."""

from __future__ import annotations

import json

import pytest
from support.docker.mixed import Mixed
from support.namespaces.conversations import (
    Conversation,
    container_netns,
    engine_netns,
    router_netns,
)

pytestmark = [pytest.mark.interop, pytest.mark.long]


def test_connections_with_an_engine_take_it(mixed: Mixed, network: str) -> None:
    """Whichever side connects."""
    lab = mixed.cluster.lab
    near, far = mixed.idle("w1", "fast-near", network), mixed.idle("d1", "fast-far", network)
    mixed.eventually_pings("d1", "fast-far", near)
    ours, theirs = container_netns(lab, "w1", "fast-near"), engine_netns(mixed["d1"], "fast-far")
    (shown,) = json.loads(mixed.cluster.swarm("m1", "network", "inspect", network))
    router = router_netns(lab, "w1", shown["Id"])
    for ends in ((ours, theirs, far), (theirs, ours, near)):
        for udp, size in ((False, 30_000), (True, 1400)):
            with Conversation(*ends, udp=udp) as talk:
                assert talk.bypasses([router], size)
