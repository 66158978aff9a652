"""Which network a reference means."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from swarm.api.docker.swarmkit import objects_pb2
from swarm.errors import InvalidArgumentError
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.networking.known_networks import KnownNetworks
from swarmctl.engineapi.networking.references import resolve_network

OVERLAY, BRIDGE = "db1".ljust(25, "0"), "dc2".ljust(64, "0")
SHARED = objects_pb2.Network(id=OVERLAY, spec={"annotations": {"name": "shared"}})
COPY = {
    "Id": "dc3".ljust(64, "0"),
    "Name": "shared",
    "Driver": "overswarm",
    "IPAM": {"Options": {"network": OVERLAY}},
}
NODES = {
    "manager": KnownNetworks(networks=[SHARED], from_managers=True),
    "worker that uses it": KnownNetworks(networks=[SHARED], attachable=[SHARED]),
    "other worker": KnownNetworks(networks=[], attachable=[SHARED]),
    "node without a daemon": KnownNetworks(networks=[]),
}


async def resolve(text, node, bridge_name, *, for_container):
    async def get(_):
        bridge = {"Id": BRIDGE, "Name": bridge_name, "Driver": "bridge"}
        return [bridge] if bridge_name == "shared" else [COPY, bridge]

    call = SimpleNamespace(engine=SimpleNamespace(get=get, optional=nullcontext), query={}, path="")
    return await resolve_network(call, text, NODES[node], for_container=for_container)


@pytest.mark.parametrize("for_container", [False, True])
@pytest.mark.parametrize("node", NODES)
async def test_the_full_id_then_the_name_then_a_unique_prefix(node, for_container):
    for text, bridge_name, wanted in (
        (OVERLAY, OVERLAY, OVERLAY),
        (BRIDGE, "db", BRIDGE),
        ("db", "db", BRIDGE),
        ("shared", "db", OVERLAY),
        ("db1", "db", OVERLAY),
        ("dc", "db", BRIDGE),  # The copy's ID does not count.
    ):
        assert (await resolve(text, node, bridge_name, for_container=for_container)).id == wanted
    assert await resolve("other", node, "db", for_container=for_container) is None
    with pytest.raises(InvalidArgumentError, match="network d is ambiguous"):
        await resolve("d", node, "db", for_container=for_container)


@pytest.mark.parametrize(
    ("node", "for_container", "wanted"),
    [("manager", True, BRIDGE), ("manager", False, OVERLAY), ("other worker", False, BRIDGE)],
)
async def test_a_name_that_both_have(node, for_container, wanted):
    assert (await resolve("shared", node, "shared", for_container=for_container)).id == wanted


async def test_the_id_of_an_overlay_never_leads_to_a_bridge_of_its_name():
    found = await resolve(OVERLAY, "manager", "shared", for_container=True)
    with pytest.raises(RefusedError, match="remove the local network"):
        found.engine_name()
