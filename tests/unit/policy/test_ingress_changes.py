"""The isolation of tasks on the ingress network follows other nodes' tasks one by one."""

from ipaddress import ip_address
from types import SimpleNamespace

import pytest
from support.samples.networks import VTEP, network

from agent.endpoints import EndpointTable, NetworkMember
from agent.gossip.records import Owner, PeerRecord
from agent.networks.network import overlay_network
from agent.policy.policies import Policies
from swarm.settings.policy import Identity

OVERLAY = overlay_network(network())


def put_task(endpoints, number, name="task"):
    record = PeerRecord(
        endpoint_ip=f"10.0.1.{number}/24",
        endpoint_mac=f"02:42:0a:00:01:{number:02x}",
        tunnel_endpoint_ip="192.0.2.20",
        owner=Owner(container=name),
    )
    endpoints.put_peer(f"{number}", record)


@pytest.mark.parametrize("others", [1, 200])
async def test_a_replaced_task_changes_two_elements(tmp_path, others):
    writes = []
    announced = []

    async def tables(_method, _place, _table, *elements):
        writes.append(elements)

    async def before_change(_place):
        announced.append(policies.identity(OVERLAY.id, ip_address("10.0.1.10")))

    policies = Policies(None, SimpleNamespace(tables=tables), tmp_path / "policies")
    policies.before_change(before_change)
    policies.restored()
    endpoints = EndpointTable(OVERLAY, VTEP)
    policies.add_network(OVERLAY.id, endpoints, is_ingress=True)
    limited = NetworkMember(owner=Owner(container="own"), local=True, outbound=("gw0", "none"))
    endpoints.put_local([ip_address("10.0.1.2")], limited)
    for number in range(10, 10 + others):
        put_task(endpoints, number)
    await policies.apply(OVERLAY.id)
    assert len(writes.pop()[0]["tasks4"]) == others + 1

    endpoints.put_peer("10", None)
    put_task(endpoints, 250, "new")
    for _ in range(2):
        await policies.apply(OVERLAY.id)
    assert writes == [({"tasks4": {"10.0.1.250": ""}}, {"tasks4": {"10.0.1.10": ""}})]
    assert announced == [Identity(container="task")]
    assert policies.identity(OVERLAY.id, ip_address("10.0.1.10")) is None
    assert policies.identity(OVERLAY.id, ip_address("10.0.1.250")) == Identity(container="new")
