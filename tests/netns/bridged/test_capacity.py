"""A bridged network with as many containers as one node can have."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from support.namespaces import packets, shell
from support.namespaces.overlay import network_of
from support.namespaces.segments import BROADCAST, taps

from agent.dataplane.plan.bridged import MAX_ENDPOINTS
from swarm.errors import ExhaustedError

pytestmark = pytest.mark.release


def test_a_full_bridge_works_and_refuses_one_more(world, tmp_path, request):
    net = network_of(1, "10.0.0.0/16", l2=True)
    one, two = world.pair(net)
    one.call(shell.allow_many_files)
    directory = str(tmp_path / "containers")
    request.addfinalizer(lambda: shell.remove_namespaces(directory))
    *boxes, extra = (
        SimpleNamespace(netns=path)
        for path in shell.create_namespaces(MAX_ENDPOINTS + 1, directory)
    )
    addresses = [str(net.subnets[0].cidr[10 + number]) for number in range(MAX_ENDPOINTS)]
    for box, address in zip(boxes, addresses, strict=True):
        world.attach(one, net, f"{address}/16", container=box)
    with pytest.raises(ExhaustedError, match="1000 containers"):
        world.attach(one, net, "10.0.99.1/16", container=extra)
    far = world.attach(two, net, "10.0.99.2/16")
    world.gossip()
    sample = range(0, MAX_ENDPOINTS, 9)
    assert not packets.reach([(boxes[number].netns, "10.0.99.2") for number in sample])
    with taps(far, boxes[0], boxes[-1]) as (sender, *receivers):
        sender.send(BROADCAST)
        assert [len(tap.take(1)) for tap in receivers] == [1, 1]
    assert one.plane.check().drift == 0
