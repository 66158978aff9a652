"""What an idle node asks Docker, with a server that answers like it."""

import asyncio
import json
import socket

import pytest
from aiohttp import web

from agent.engines import adapter, docker, plugin
from agent.engines.docker import Docker
from agent.engines.networks import EngineNetworks
from agent.engines.subnets import SharedSubnets
from swarm.errors import UnavailableError
from swarm.model import Network, NetworkAttachment


class Server:
    """Reports the number of requests for ``/info`` as its version."""

    def __init__(self):
        self.infos = 0
        self.status = 200
        self.events = []
        self.headers = {}
        self.networks = []
        self.listings = 0

    async def answer(self, request):
        if request.path == "/events":
            wanted = json.loads(request.query["filters"])
            lines = [
                json.dumps({"Type": kind, "Action": action})
                for kind, action in self.events
                if kind in wanted["type"] and action in wanted["event"]
            ]
            return web.Response(text="\n".join(lines))
        if request.path == "/plugins":
            return web.json_response([])
        if request.path == "/networks":
            self.listings += 1
            return web.json_response(self.networks)
        self.infos += request.path == "/info"
        body = {"ApiVersion": "1.41", "ServerVersion": str(self.infos)}
        return web.json_response(body, status=self.status, headers=self.headers)


@pytest.fixture
def server():
    return Server()


@pytest.fixture
async def engine(server, tmp_path):
    runner = web.ServerRunner(web.Server(server.answer), shutdown_timeout=0.01)
    await runner.setup()
    engine = Docker(tmp_path / "docker.sock")
    engine.root = tmp_path
    await web.UnixSite(runner, str(engine.path)).start()
    yield engine
    await engine.close()
    await runner.cleanup()


async def reads(engine):
    return int((await engine.describe()).engine.engine_version)


@pytest.mark.parametrize(
    ("event", "expected"),
    [(("daemon", "reload"), 2), (("network", "create"), 2), (("container", "create"), 1)],
)
async def test_the_description_is_read_again_after_an_event(server, engine, event, expected):
    assert [await reads(engine), await reads(engine)] == [1, 1]
    server.events = [event]
    kinds = [delivered.kind async for delivered in engine.events(since=0)]
    assert "daemon" not in kinds
    assert [await reads(engine), await reads(engine)] == [expected, expected]


async def test_the_description_is_read_again_after_a_restart_or_when_old(engine, monkeypatch):
    assert await reads(engine) == 1
    await engine.identify()
    monkeypatch.setattr(docker, "DESCRIPTION_SECONDS", 0)
    assert [await reads(engine), await reads(engine)] == [2, 3]


@pytest.mark.parametrize("directory", [plugin.DIRECTORY, *plugin.SPEC_DIRECTORIES])
async def test_the_description_is_not_cached_beside_another_plugin(engine, directory):
    own, other = plugin.socket_path(engine.root), engine.root / directory / "other"
    own.parent.mkdir(parents=True)
    own.touch()
    assert [await reads(engine), await reads(engine)] == [1, 1]
    other.mkdir(parents=True)
    assert [await reads(engine), await reads(engine)] == [2, 3]
    other.rmdir()
    assert [await reads(engine), await reads(engine)] == [4, 4]


async def test_a_ping_fails_unless_the_engine_answers_with_success(server, engine, monkeypatch):
    await engine.ping()
    server.status = 500
    with pytest.raises(UnavailableError, match="500 Internal Server Error"):
        await engine.ping()
    engine.path.unlink()
    with pytest.raises(UnavailableError, match="No such file"):
        await engine.ping()
    monkeypatch.setattr(adapter, "PING_TIMEOUT", 0.01)
    with socket.socket(socket.AF_UNIX) as hung:
        hung.bind(str(engine.path))
        hung.listen()
        with pytest.raises(UnavailableError, match="no response"):
            await asyncio.wait_for(engine.ping(), 30)


@pytest.mark.parametrize("state", ["inactive", "pending", "locked", "active/worker"])
async def test_swarm_mode_is_read_from_a_ping(server, engine, state):
    server.headers = {"Swarm": state}
    assert await engine.is_in_swarm_mode() == (state != "inactive")
    assert server.infos == 0


async def test_tasks_share_a_list_of_networks_until_one_changes(server, engine, tmp_path):
    ipam = {"Options": {"network": "n1"}, "Config": [{"Subnet": "10.0.1.0/24"}]}
    copy = {"Id": "e1", "Name": "blue", "Driver": plugin.NAME, "IPAM": ipam}
    server.networks = [copy]
    copies = EngineNetworks(engine, tmp_path / "records", SharedSubnets())
    assigned = NetworkAttachment(network=Network(id="n1"), addresses=("10.0.1.2/24",))

    async def provide_after(*events):
        server.events = events
        assert len([event async for event in engine.events(since=0)]) == len(events)
        return await copies.provide(assigned), server.listings

    assert await provide_after() == ("blue", 1)
    assert await provide_after(("network", "connect"), ("container", "create")) == ("blue", 1)
    copy["Name"] = "blue.2"
    assert await provide_after(("network", "destroy")) == ("blue.2", 2)
    await engine.identify()
    assert await provide_after() == ("blue.2", 3)
