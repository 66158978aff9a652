"""``swarm service release`` and ``swarm node replace`` ask a real manager before any move."""

import asyncio
import shlex

import pytest

from manager.cluster.homes import MAX_HOMES, set_homes
from swarm.api.overswarm.v1 import slots_pb2 as pb
from swarm.client import connect
from swarm.contract import MANAGER_SOCKET, SWARM_HOST
from swarm.errors import InvalidArgumentError, PreconditionError
from swarmctl.cli.main import invoke


class Site:
    """The workers w1 and w2, and sticky services that are scaled to 0."""

    def __init__(self, swarm, capsys):
        self.swarm, self.capsys, self.ids = swarm, capsys, {}

    async def run(self, line):
        self.capsys.readouterr()
        status = await asyncio.to_thread(invoke, shlex.split(line))
        return status, self.capsys.readouterr().err

    async def create(self, name, homes, options="--mount src=data,dst=/data"):
        status, err = await self.run(
            f"service create -d --name {name} --image db --sticky --replicas 0 {options}"
        )
        assert status == 0, err
        nodes = {slot: self.ids.get(home, home) for slot, home in enumerate(homes.split(), 1)}
        await self.swarm.manager.store.transact(
            lambda tx: set_homes(tx, tx.services.resolve(name), nodes)
        )

    def homes(self):
        homes = sorted(self.swarm.view.clusters.only().slot_homes, key=lambda home: home.slot)
        return " ".join(home.hostname or home.node_id for home in homes)


@pytest.fixture
async def swarm(stopped_swarm):
    stopped_swarm.settings["heartbeat_ns"] = 600 * 10**9
    await stopped_swarm.start()
    return stopped_swarm


@pytest.fixture
async def site(swarm, api, monkeypatch, capsys):
    monkeypatch.setenv(SWARM_HOST, f"unix://{swarm.run_dir / MANAGER_SOCKET}")
    site, sessions = Site(swarm, capsys), []
    for hostname in ("w1", "w2"):
        worker = await swarm.worker(hostname)
        sessions.append(await worker.register())
        site.ids[hostname] = worker.node_id
    yield site
    for session in sessions:
        await session.close()


async def test_a_release_is_refused_as_a_whole(site):
    await site.create("db", "lost1 lost1 lost2")
    status, err = await site.run("service release db.1 db.3 --to w1")
    assert (status, site.homes()) == (1, "lost1 lost1 lost2")
    assert "db.3 and db.1 would both write to data on w1; " in err
    assert (await site.run("service release db.1 db.9 --to w1"))[0] == 1
    assert site.homes() == "lost1 lost1 lost2"

    status, err = await site.run("service release db.1 db.2 --to w1")
    assert (status, site.homes()) == (1, "lost1 lost1 lost2")
    assert "w1 cannot be asked for its data" in err
    assert "both write" not in err
    assert (await site.run("service release db.1 db.2 --to w1 --force"))[0] == 0
    status, err = await site.run("service release db.3")
    assert (status, site.homes()) == (0, "w1 w1 w2")
    assert "db.3 goes to w2" in err
    status, err = await site.run("service release db.3 --to w1 --force")
    assert (status, site.homes()) == (0, "w1 w1 w1")
    assert "Warning: db.3 and db.1 would both write" in err


async def test_an_unsuitable_successor_is_refused(site):
    await site.create("db", "lost w1", "--replicas-max-per-node 1")
    status, err = await site.run("node replace lost w1")
    assert (status, site.homes()) == (1, "lost w1")
    assert "db.1 cannot run on w1, which is not suitable (max replicas per node" in err
    assert "--constraint-rm" not in err
    status, err = await site.run("node replace --force lost w1")
    assert (status, site.homes()) == (0, "w1 w1")
    assert "Warning: db.1 cannot run on w1" in err


async def test_the_advice_for_a_constraint_on_the_lost_node_works(site):
    await site.create("db", "lost", "--constraint node.hostname==lost")
    status, err = await site.run("node replace lost w1")
    assert (status, site.homes()) == (1, "lost")
    assert "'swarm service update --constraint-rm' removes a constraint" in err
    await site.run("service update -d --constraint-rm node.hostname==lost db")
    assert (await site.run("node replace lost w1"), site.homes()) == ((0, ""), "w1")


async def test_the_manager_checks_each_request_itself(site, swarm):
    await site.create("db", "lost w1")
    with connect(f"unix://{swarm.run_dir / MANAGER_SOCKET}") as client:
        request = pb.ReleaseSlotRequest(service="db", slot=1, node_id=site.ids["w1"])
        with pytest.raises(PreconditionError, match="would both write to data on w1"):
            await asyncio.to_thread(client.slots.ReleaseSlot, request)
        for count, text in ((0, "either slots or"), (MAX_HOMES + 1, "slots can move at once")):
            question = pb.CheckMoveRequest(slots=[pb.SlotName(service="db", slot=1)] * count)
            with pytest.raises(InvalidArgumentError, match=text):
                await asyncio.to_thread(client.slots.CheckMove, question)
