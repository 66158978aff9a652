"""What clients see while the engine is starting, down, hung or replaced by another release.

A scripted engine provides the versions and stalls that a real one cannot be made to have.
``tests/lab/test_engine_restarts.py`` uses a real one.
"""

import asyncio
import contextlib
import json
import re
import socket
import time

import aiohttp
import pytest
from aiohttp import web

from swarm.identity.origin import USER_KEY
from swarm.settings.policy import STACK_LABEL
from swarmctl.engineapi.handlers import engine_events
from swarmctl.engineapi.server import ApiServer
from swarmctl.engineapi.upstream import engine_state
from swarmctl.engineapi.upstream.engine_state import EngineMonitor, EngineState


class ScriptedEngine:
    """An engine with a history of events, which answers only while ``serving`` is set."""

    def __init__(self, path):
        self.path = path
        self.api = "1.54"
        self.serving = asyncio.Event()
        self.waiting = asyncio.Queue()
        self.history = []
        self.refuses_events = False
        self.runner = None

    async def start(self):
        application = web.Application()
        application.router.add_route("*", "/{path:.*}", self.answer)
        self.runner = web.AppRunner(application, shutdown_timeout=0.01)
        await self.runner.setup()
        await web.UnixSite(self.runner, str(self.path)).start()

    async def stop(self):
        await self.runner.cleanup()
        self.path.unlink(missing_ok=True)

    def record(self, action):
        self.history.append({"Type": "volume", "Action": action, "timeNano": time.time_ns()})

    async def answer(self, request):
        if not self.serving.is_set():
            self.waiting.put_nowait(request.path)
        await self.serving.wait()
        version, path = re.fullmatch(r"(?:/v([\d.]+))?(/.*)", request.path).groups("")
        if version > self.api or (path == "/events" and self.refuses_events):
            return web.json_response({"message": "refused"}, status=400)
        if path == "/events":
            return await self.send_events(request)
        documents = {
            "/version": {"ApiVersion": self.api, "Version": "29.7.2"},
            "/info": {"Images": 7, "SystemTime": "noon"},
        }
        headers = {"Server": self.api, "Swarm": "inactive", "Docker-Experimental": "true"}
        return web.json_response(documents.get(path, []), headers=headers)

    async def send_events(self, request):
        response = web.StreamResponse()
        await response.prepare(request)
        since = int(request.query["since"].replace(".", ""))
        for event in self.history[-engine_events.DOCKER_HISTORY :]:
            if event["timeNano"] >= since:
                await response.write(json.dumps(event).encode() + b"\n")
        if "until" not in request.query:
            await asyncio.Event().wait()
        return response


@pytest.fixture
async def engine(tmp_path, monkeypatch):
    monkeypatch.setattr(engine_events, "RETRY_SECONDS", 0.01)
    engine = ScriptedEngine(tmp_path / "engine.sock")
    engine.serving.set()
    await engine.start()
    yield engine
    await engine.stop()


@pytest.fixture
async def client(engine, tmp_path):
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(str(tmp_path / "docker.sock"))
    listener.listen()
    running = asyncio.create_task(ApiServer(listener, tmp_path / "none.sock", [engine.path]).run())
    connector = aiohttp.UnixConnector(str(tmp_path / "docker.sock"))
    async with aiohttp.ClientSession("http://x", connector=connector) as session:
        yield session
    running.cancel()
    await asyncio.wait({running})


@pytest.fixture
async def events(engine, client):
    """A stream that has delivered one event before its engine stopped."""
    engine.record("before")
    async with client.get("/v1.54/events?since=1") as response:
        assert b"before" in await response.content.readline()
        await engine.stop()
        yield response.content


async def get(client, path, **filters):
    async with client.get(path, params={"filters": json.dumps(filters)}) as response:
        await response.read()
    return response


@pytest.mark.parametrize("has_answered", [True, False])
async def test_health_checks_fail_while_the_engine_is_down(engine, client, has_answered):
    paths = ("/_ping", "/version", "/v1.54/version", "/v1.54/info")
    for path in paths if has_answered else ():
        assert (await get(client, path)).status == 200
    await engine.stop()
    with socket.socket(socket.AF_UNIX) as left_by_crash:
        left_by_crash.bind(str(engine.path))
    for path in paths:
        response = await get(client, path)
        assert (response.status, "engine is down" in await response.text()) == (503, True)
    async with client.head("/_ping") as response:
        assert response.status == 503


async def test_swarm_commands_get_what_they_need_while_the_engine_is_down(engine, client):
    await get(client, "/_ping")
    await engine.stop()
    docker = {"User-Agent": "Docker-Client/29.7.2 (linux)"}
    async with client.head("/_ping", headers=docker) as response:
        names = ("Overswarm-Engine", "Api-Version", "Docker-Experimental")
        assert [response.headers[name] for name in names] == ["down", "1.54", "true"]
        assert response.status == 200
    with pytest.raises(aiohttp.ServerDisconnectedError):
        await client.get("/info", headers=docker)
    for path, headers in ("/info?swarm=1", {}), ("/info", docker | {USER_KEY: "alice"}):
        async with client.get(path, headers=headers) as response:
            assert list(await response.json()) == ["Swarm"]


async def test_a_list_of_networks_says_that_it_lacks_the_swarms_part(client):
    response = await get(client, "/networks")
    assert response.status == 200
    assert "swarm networks may be missing" in response.headers["Warning"]


async def test_no_answer_silently_lacks_the_engines_part(engine, client):
    await get(client, "/_ping")
    await engine.stop()
    for path in ("/networks", "/networks/bridge", "/containers/json", "/events?until=2"):
        response = await get(client, path)
        assert response.status == 503
        assert "engine is down" in (await response.json())["message"]
    assert (await get(client, "/networks", driver=["overlay"])).status == 200
    assert (await get(client, "/events?until=2", type=["service"])).status == 200
    of_stack = await get(client, "/networks", label=[f"{STACK_LABEL}=shop"])
    assert (of_stack.status, "engine is down" in of_stack.headers["Warning"]) == (200, True)


@pytest.mark.parametrize("path", ["/_ping", "/version", "/info", "/networks"])
async def test_a_request_waits_for_a_starting_engine(engine, client, monkeypatch, path):
    engine.serving.clear()
    with monkeypatch.context() as patch:
        patch.setattr(engine_state, "ANSWER_SECONDS", 0.01)
        request = asyncio.create_task(get(client, path))
        for _ in range(5):
            await engine.waiting.get()
    assert not request.done()
    engine.serving.set()
    response = await request
    assert response.status == 200
    assert "down" not in f"{response.headers} {await response.text()}"


async def test_a_start_that_never_ends_counts_as_an_outage(engine, client, monkeypatch):
    for limit in ("ANSWER_SECONDS", "HUNG_ANSWER_SECONDS", "START_SECONDS"):
        monkeypatch.setattr(engine_state, limit, 0.01)
    engine.serving.clear()
    assert (await get(client, "/_ping")).headers["Overswarm-Engine"] == "down"


async def test_a_hung_engine_delays_only_the_requests_that_need_it(engine, client, monkeypatch):
    await get(client, "/_ping")
    engine.serving.clear()
    with monkeypatch.context() as patch:
        patch.setattr(engine_state, "ANSWER_SECONDS", 0.01)
        patch.setattr(engine_state, "HUNG_ANSWER_SECONDS", 0.01)
        listing = asyncio.create_task(get(client, "/containers/json"))
        assert (await get(client, "/v1.54/info")).status == 503
    engine.serving.set()
    assert (await listing).status == 200


async def test_another_engine_does_not_stand_in_for_a_stopped_one(engine, tmp_path):
    other = ScriptedEngine(tmp_path / "podman.sock")
    other.serving.set()
    await other.start()
    monitor = EngineMonitor([engine.path, other.path], None)
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(other.stop)
        stack.push_async_callback(monitor.close)
        assert await monitor.settled_state() is EngineState.UP
        await engine.stop()
        assert await monitor.settled_state() is EngineState.DOWN


async def test_events_continue_without_a_gap_or_a_repeat(engine, client, events):
    engine.record("during the start")
    assert (await get(client, "/_ping")).headers["Overswarm-Engine"] == "down"
    await engine.start()
    assert b"during the start" in await events.readline()


@pytest.mark.parametrize("fault", ["downgraded", "refuses", "has forgotten", "stays down"])
async def test_events_break_off_if_the_engine_cannot_continue(engine, events, monkeypatch, fault):
    engine.refuses_events = fault == "refuses"
    if fault == "downgraded":
        engine.api = "1.51"
    if fault == "has forgotten":
        for _ in range(engine_events.DOCKER_HISTORY + 1):
            engine.record("start")
    if fault == "stays down":
        monkeypatch.setattr(engine_events, "OUTAGE_SECONDS", 0.0)
    else:
        await engine.start()
    with pytest.raises(aiohttp.ClientPayloadError):
        await events.readline()
