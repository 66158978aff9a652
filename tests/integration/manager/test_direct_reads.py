"""Reads through Docker's API take the direct way to the manager, and are never stale."""

from __future__ import annotations

import asyncio
import contextlib
import json
import shutil
import threading

import aiohttp
import pytest
from structlog.testing import capture_logs
from support.store.manager_groups import Group, status
from support.waiting import until

from agent.member.state import RunDirectory
from manager.raft import RaftLockedError
from manager.raft.storage import RaftStorage
from manager.rpc import direct_reads, forwarding
from swarm.api.docker.swarmkit import control_pb2
from swarm.api.overswarm.v1 import backup_pb2, backup_pb2_grpc, local_pb2
from swarm.contract import BACKUP, DOCKER_SOCKET, MANAGER_READ_SOCKET
from swarm.identity.keystore import LockedError
from swarm.net.direct_reads import ReadClient
from swarm.net.sockets import listen_unix
from swarmctl.engineapi.server import ApiServer
from swarmctl.engineapi.upstream.daemon import Daemon

only_raft = pytest.mark.parametrize("log_settings", ["raft"], indirect=True)


class Api:
    def __init__(self, session):
        self._session = session

    async def ask(self, method, path, body=None, *, expect=200, **filters):
        query = {"filters": json.dumps(filters)} if filters else None
        async with self._session.request(method, path, json=body, params=query) as response:
            assert response.status == expect, await response.text()
            return await response.json(content_type=None)

    async def create(self, name):
        spec = {"Name": name, "TaskTemplate": {"ContainerSpec": {"Image": "app"}}}
        return (await self.ask("POST", "/services/create", spec, expect=201))["ID"]

    async def services(self):
        return {service["Spec"]["Name"] for service in await self.ask("GET", "/services")}


@pytest.fixture
async def api_of(monkeypatch):
    """Start the API server of a manager that has no daemon."""

    async def info(_, **__):
        return local_pb2.InfoResponse(node_id="m", manager=True)

    async def start(manager):
        path = manager.run_dir / DOCKER_SOCKET
        task = asyncio.create_task(ApiServer(listen_unix(path), manager.daemon_socket, []).run())
        stack.push_async_callback(asyncio.wait, {task})
        stack.callback(task.cancel)
        session = aiohttp.ClientSession("http://a", connector=aiohttp.UnixConnector(str(path)))
        return Api(await stack.enter_async_context(session))

    monkeypatch.setattr(Daemon, "info", info)
    async with contextlib.AsyncExitStack() as stack:
        yield start


@pytest.fixture
async def three(short_dir, make_swarm):
    group = Group(short_dir, make_swarm)
    try:
        await group.found()
        await group.add()
        await group.add()
        yield group
    finally:
        await group.close()


def record(monkeypatch, owner, name):
    """Return a list that collects the first argument of every call of a method."""
    original, calls = getattr(owner, name), []

    async def recorded(self, first, *others):
        calls.append(first)
        return await original(self, first, *others)

    monkeypatch.setattr(owner, name, recorded)
    return calls


async def test_each_request_of_a_poll_is_one_direct_read(swarm, api_of, monkeypatch):
    api = await api_of(swarm)
    service = await api.create("web")
    (node,) = swarm.view.nodes.all()
    direct = record(monkeypatch, ReadClient, "call")
    over_grpc = record(monkeypatch, Daemon, "_call_grpc")
    await api.ask("GET", "/networks", scope=["swarm"])
    assert await api.services() == {"web"}
    assert await api.ask("GET", "/tasks", service=[service], node=[node.id]) == []
    assert (await api.ask("GET", f"/nodes/{node.id}"))["ManagerStatus"]["Leader"]
    assert direct == ["ListNetworks", "ListServices", "ListTasks", "ListNodes"]
    assert over_grpc == []


@only_raft
async def test_an_open_connection_is_not_used_once_the_role_has_gone(swarm, api_of, monkeypatch):
    api = await api_of(swarm)
    direct = record(monkeypatch, ReadClient, "call")
    through_daemon = record(monkeypatch, Daemon, "_call_grpc")
    await api.services()
    RunDirectory(swarm.run_dir).publish_role(is_manager=False)
    with capture_logs() as logs:
        await api.ask("GET", "/tasks")
    assert direct == ["ListServices"]
    assert through_daemon == ["/docker.swarmkit.v1.Control/ListTasks"]
    assert [line["reason"] for line in logs if line["event"] == "read.fallback"] == ["NOT_MANAGER"]


async def test_a_filter_that_only_looks_like_an_id_is_looked_up(swarm, api_of):
    api = await api_of(swarm)
    name, unknown = "n" * 25, "u" * 25
    await swarm.use_scheduler()
    service = await api.create(name)
    await swarm.until(lambda: len(swarm.view.tasks))
    (task,) = await api.ask("GET", "/tasks", service=[name])
    assert task["ServiceID"] == service
    await api.ask("GET", "/tasks", service=[service, unknown], expect=404)
    await api.ask("GET", "/tasks", service=[service], node=[unknown], expect=404)


async def test_the_socket_only_lists_and_hides_the_content_of_secrets(swarm, api_of):
    api = await api_of(swarm)
    await api.ask("POST", "/secrets/create", {"Name": "key", "Data": "aGlkZGVu"}, expect=201)
    removal = control_pb2.RemoveServiceRequest(service_id=await api.create("web"))
    with contextlib.closing(ReadClient(swarm.run_dir / MANAGER_READ_SOCKET)) as client:
        listed = await client.call("ListSecrets", b"")
        assert (b"key" in listed, b"hidden" in listed) == (True, False)
        assert await client.call("RemoveService", removal.SerializeToString()) is None
    assert await api.services() == {"web"}


@pytest.mark.long
async def test_a_write_through_any_manager_is_seen_through_all(three, api_of):
    apis = [await api_of(manager) for manager in three.managers]
    for number, writer in enumerate(3 * apis):
        name = f"web{number}"
        service = await writer.create(name)
        assert await asyncio.gather(*(api.services() for api in apis)) == 3 * [{name}]
        control = three.managers[number // 3].control
        await control.RemoveService(control_pb2.RemoveServiceRequest(service_id=service))
        assert await asyncio.gather(*(api.services() for api in apis)) == 3 * [set()]
    follower = apis[three.managers.index(three.followers[0])]
    nodes = await follower.ask("GET", "/nodes")
    (leader,) = (node for node in nodes if node["ManagerStatus"].get("Leader"))
    assert leader["ManagerStatus"]["Reachability"] == "reachable"


@only_raft
@pytest.mark.long
async def test_a_follower_that_lags_is_fresh_and_a_minority_refuses(three, api_of, monkeypatch):
    leader, (lagging, other) = three.leader(), three.followers
    writer, reader = await api_of(leader), await api_of(lagging)
    assert await reader.services() == set()
    save, resumed = RaftStorage.save, threading.Event()

    def hang(storage, batch):
        if storage is lagging.manager.replication._node._storage:
            resumed.wait(60)
        save(storage, batch)

    monkeypatch.setattr(RaftStorage, "save", hang)
    monkeypatch.setattr(direct_reads, "FORWARD_SECONDS", 0)
    try:
        await writer.create("web")
        assert await reader.services() == {"web"}
        assert len(lagging.view.services) == 0
    finally:
        resumed.set()

    monkeypatch.setattr(forwarding, "LEADER_WAIT", 0)
    await other.stop()
    await lagging.stop()
    await writer.ask("GET", "/services", expect=503)  # It may still believe that it leads.
    await until(lambda: status(leader).leader_id is None)
    refusal = await writer.ask("GET", "/services", expect=503)
    assert refusal["message"].startswith("The swarm does not have a leader.")


@only_raft
async def test_nothing_is_remembered_from_before_a_lock_or_a_restore(stopped_swarm, api_of):
    swarm = stopped_swarm
    swarm.settings = {"autolock": True}
    await swarm.start()
    api = await api_of(swarm)
    await api.create("early")
    backups = backup_pb2_grpc.BackupsStub(swarm.local)
    state = await backups.ExportState(backup_pb2.ExportStateRequest())
    await api.create("late")
    assert await api.services() == {"early", "late"}

    await swarm.stop()
    with pytest.raises((LockedError, RaftLockedError)):
        await swarm.start()
    await api.ask("GET", "/services", expect=503)

    shutil.rmtree(swarm.state_dir)
    swarm.state_dir.mkdir()
    (swarm.state_dir / BACKUP).write_bytes(state.SerializeToString())
    swarm.settings = {"mode": "restore"}
    await swarm.start()
    assert await api.services() == {"early"}
