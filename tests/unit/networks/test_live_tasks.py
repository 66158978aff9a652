"""The leader's list of live tasks withdraws what an absent node has announced."""

import ipaddress
from dataclasses import replace

import pytest
from support.samples.networks import name_change, network, peer_change, request
from support.waiting import until

from agent.gossip import ChangeKind, MemberState
from agent.gossip.records import EndpointRecord
from swarm.presence import LiveTasks

LIVE, ENDED = "a" * 25, "b" * 25
STAYING = {
    "live": {"name": f"web.1.{LIVE}", "service_id": "s"},
    "renamed": {"name": f"other.{ENDED}", "service_id": "s", "task_id": LIVE},
    "without an ID": {"name": "shard.one", "service_id": "s"},
    "standalone": {"name": f"web.3.{ENDED}"},
    "newer than the backup": {"name": f"db.1.{ENDED}", "service_id": "restored"},
}
LEAVING = {
    "ended": {"name": f"web.2.{ENDED}", "service_id": "s"},
    "named by its scheduler": {"name": "shard.two", "service_id": "s", "task_id": ENDED},
}


def announce(exchange, **fields):
    for number, (key, names) in enumerate((STAYING | LEAVING).items(), 10):
        ip = f"10.0.1.{number}"
        record = EndpointRecord(endpoint_ip=ip, service_name="web", **names)
        exchange.entry_changed(replace(peer_change(key, f"{ip}/24"), **fields))
        exchange.entry_changed(replace(name_change(key, key, ip), value=record.encode(), **fields))


@pytest.mark.parametrize("is_lost_first", [True, False])
@pytest.mark.usefixtures("steady_clock")
async def test_unlisted_tasks_are_withdrawn_until_their_node_confirms_them(
    world, monkeypatch, is_lost_first
):
    monkeypatch.setattr("agent.networks.exchange.RETURN_HOLD", 0)
    world.dataplane.alive.add(ipaddress.ip_address("192.0.2.20"))
    world.session.unconfirmed_services = frozenset({"restored"})
    async with world.start() as networks:
        await networks.connector.attach(request())
        exchange, overlay = networks.local.exchange, networks.local.find(network().id)

        def in_use():
            return {key for key, row in overlay.endpoints.rows.items() if not row.local}

        async def send_list(address):
            live = LiveTasks(addresses=frozenset({address}), task_ids=frozenset({LIVE}))
            world.session.live_tasks = live
            world.session.changes.notify()
            await until(lambda: exchange._live_tasks == live)

        announce(exchange)
        await send_list("192.0.2.99" if is_lost_first else "192.0.2.1")
        assert in_use() == {*STAYING, *LEAVING}
        world.gossip.states["other"] = MemberState.DEAD
        announce(exchange, kind=ChangeKind.DELETE)
        if is_lost_first:
            assert in_use() == {*STAYING, *LEAVING}
            await send_list("192.0.2.1")
        assert in_use() == set(STAYING)
        assert set(overlay.remote.by_key) == {*STAYING, *LEAVING}

        await send_list("192.0.2.99")
        probes = world.dataplane.liveness_probes
        await until(lambda: world.dataplane.liveness_probes > probes + 3)
        world.gossip.states["other"] = MemberState.ALIVE
        announce(exchange, has_returned=True)
        assert in_use() == set(STAYING)
        await until(lambda: in_use() == {*STAYING, *LEAVING})
