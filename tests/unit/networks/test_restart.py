"""The take-over of endpoints by a restarted agent."""

from __future__ import annotations

import ipaddress
import json
import socket
from pathlib import Path

import pytest
from support.harness.ports import free_port
from support.samples.networks import (
    CONTAINER,
    SampleNode,
    name_change,
    network,
    peer_change,
    request,
)
from support.waiting import until

from agent.dataplane.model import ReconcileFailure
from agent.gossip import MemberState
from agent.networks import NetnsOwner
from agent.networks.saved_names import saved_names
from swarm.model import (
    TaskState,
)


async def test_a_restart_changes_nothing(world: SampleNode) -> None:
    async with world.start() as networks:
        before = await networks.connector.attach(request(aliases=("api",)))
        networks.local.exchange.entry_changed(peer_change("k1", "10.0.1.9/24"))
        networks.local.exchange.entry_changed(name_change("k1", "db", "10.0.1.9"))
        await world.dataplane.updated.wait()
    fresh = world.restarted()
    async with fresh.start() as networks:
        assert networks.attachments() == [before]
        await until(lambda: CONTAINER in fresh.dns.served)
        await until(lambda: "task2" in fresh.session.statuses)
    assert saved_names(world.path).names.lookup([network().id], "api", "A")
    assert fresh.dataplane.wanted is not None
    assert [str(peer.ip) for peer in fresh.dataplane.wanted.peers] == ["10.0.1.9"]
    assert fresh.gossip.entries == world.gossip.entries
    assert fresh.session.statuses == {"task2": TaskState.RUNNING}
    assert fresh.names.lookup([network().id], "db", "A")
    steps = {entry[0] for entry in fresh.log}
    assert steps.isdisjoint({"allocate", "attach", "detach", "release", "put_network", "delete"})


async def test_a_container_that_has_exited_meanwhile_is_detached(world: SampleNode) -> None:
    async with world.start() as networks:
        await networks.connector.attach(request())
    fresh = world.restarted()
    fresh.dataplane.kernel.clear()
    async with fresh.start() as networks:
        await until(lambda: ("release", "task2") in fresh.log)
        assert networks.attachments() == []
    assert fresh.run.networks() == []


@pytest.mark.parametrize("end", ["repaired", "removed"])
async def test_a_network_that_was_not_restored_is_reported_until_it_is(
    world: SampleNode, end
) -> None:
    async with world.start() as networks:
        attachment = await networks.connector.attach(request())
    fresh, name = world.restarted(), network().spec.annotations.name
    fresh.dataplane.failed = (ReconcileFailure(kind="network", id=network().id, text="no eth0"),)
    async with fresh.start() as networks:
        assert networks.error == f"network {name} could not be restored: no eth0"
        if end == "repaired":
            fresh.dataplane.intact_networks.add(network().id)
        else:
            await networks.detacher.detach(attachment.endpoint_id)
        assert networks.error == ""


async def test_a_lost_port_is_reported_while_its_container_runs(world: SampleNode) -> None:
    port = free_port()
    async with world.start() as networks:
        attachment = await networks.connector.attach(request(publish=(f"{port}:80/tcp",)))
    with socket.create_server(("", port)):
        async with world.restarted().start() as networks:
            assert networks.error.startswith("published ports: ")
            await networks.detacher.detach(attachment.endpoint_id)
            assert networks.error == ""


async def test_a_lost_port_is_published_once_it_is_free(world: SampleNode, monkeypatch) -> None:
    monkeypatch.setattr("agent.networks.endpoint_ports.LOST_PORT_RETRY", 0.001)
    port = free_port()
    async with world.start() as networks:
        await networks.connector.attach(request(publish=(f"{port}:80/tcp",)))
    with socket.create_server(("", port)) as other:
        async with world.restarted().start() as networks:
            assert networks.error.startswith("published ports: ")
            other.close()
            await until(lambda: not networks.error)
            with pytest.raises(OSError, match="in use"):
                socket.create_server(("", port))


async def test_saved_entries_are_dropped_if_gossip_does_not_repeat_them(world: SampleNode) -> None:
    async with world.start() as networks:
        await networks.connector.attach(request())
        networks.local.exchange.entry_changed(peer_change("k1", "10.0.1.8/24"))
        networks.local.exchange.entry_changed(peer_change("k2", "10.0.1.9/24"))
        await world.dataplane.updated.wait()
    fresh = world.restarted()
    async with fresh.start() as networks:
        assert len(fresh.dataplane.peers) == 2
        networks.local.exchange.entry_changed(peer_change("k2", "10.0.1.9/24"))
        fresh.gossip.states["other"] = MemberState.ALIVE
        networks.local.exchange.drop_unconfirmed()
        await fresh.dataplane.updated.wait()
        assert [str(ip) for _, ip in fresh.dataplane.peers] == ["10.0.1.9"]


@pytest.mark.parametrize("end", ["host dies", "host reboots", "removed", "returns without them"])
@pytest.mark.usefixtures("steady_clock")
async def test_saved_entries_of_a_stopped_daemon_stay_while_its_host_answers(
    world: SampleNode, monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    monkeypatch.setattr("agent.networks.absent_peers.CUT_OFF_AFTER", 0.01)
    async with world.start() as networks:
        await networks.connector.attach(request())
        networks.local.exchange.entry_changed(peer_change("k1", "10.0.1.9/24"))
        networks.local.exchange.entry_changed(name_change("k1", "db", "10.0.1.9"))
        await world.dataplane.updated.wait()
    fresh = world.restarted()
    fresh.dataplane.alive.add(ipaddress.ip_address("192.0.2.20"))
    async with fresh.start() as networks:
        exchange = networks.local.exchange
        exchange.drop_unconfirmed()
        await until(lambda: fresh.dataplane.liveness_probes > 15)
        assert fresh.names.lookup([network().id], "db", "A")
        assert len(fresh.dataplane.peers) == 1

        match end:
            case "host dies":
                fresh.dataplane.alive.clear()
            case "host reboots":
                exchange.entry_changed(peer_change("k2", "10.0.1.10/24", owner="new name"))
            case "removed":
                exchange.nodes_removed(frozenset({"192.0.2.20"}))
                await until(lambda: not fresh.dataplane.peers)
            case "returns without them":
                fresh.gossip.states["other"] = MemberState.ALIVE
        await until(lambda: not fresh.names.lookup([network().id], "db", "A"))


async def test_a_damaged_file_is_deleted_and_its_attachment_released(
    world: SampleNode, tmp_path: Path
) -> None:
    async with world.start() as networks:
        attachment = await networks.connector.attach(request())
    path = tmp_path / "attachments" / f"{attachment.endpoint_id}.json"
    path.write_text(path.read_text()[:40])
    fresh = world.restarted()
    async with fresh.start() as networks:
        assert networks.attachments() == []
        await until(lambda: ("release", "task2") in fresh.log)


@pytest.mark.parametrize(
    ("owner", "foreign", "engine"),
    [
        (NetnsOwner.AGENT, False, False),
        (NetnsOwner.OTHER, True, False),
        (NetnsOwner.DOCKER, True, True),
    ],
)
async def test_the_owner_is_saved_as_two_flags(world, owner, foreign, engine):
    async with world.start() as networks:
        attachment = await networks.connector.attach(request(owner=owner))
    (path,) = (world.path / "attachments").iterdir()
    record = json.loads(path.read_text())
    assert (record["foreign"], record["engine"], "owner" in record) == (foreign, engine, False)
    assert world.run.attachments() == [attachment]
