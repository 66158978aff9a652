"""The containers of tasks with images, with a server that answers like an engine."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from support.networks import World

from agent.engines.plugins import Plugins
from agent.networks import Networks
from agent.runtime.spec import CommandError, State
from agent.tasks.container import TaskContainer
from agent.tasks.images import Images
from swarm.api.docker.swarmkit import specs_pb2
from swarm.errors import PreconditionError, UnavailableError
from swarm.model import Task, TaskSpec


def task(image: str = "nginx", **fields: Any) -> Task:
    spec = specs_pb2.ContainerSpec(image=image, **fields)
    spec.pull_options.registry_auth = "secret"
    return Task(id="t1", node_id="n1", spec=TaskSpec(container=spec.SerializeToString()))


class FakeEngine:
    """Knows one container."""

    def __init__(self) -> None:
        self.images = {"nginx:latest"}
        self.pulled: list[tuple[str, str]] = []
        self.pull_error = ""
        self.start_error = ""
        self.container: dict[str, Any] = {}
        self.ended = asyncio.Event()
        self.events: asyncio.Queue[str] = asyncio.Queue()
        self.listening = asyncio.Event()

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get("/version", self.version),
            web.get("/events", self.send_events),
            web.post("/images/create", self.pull),
            web.get("/images/{name:.+}/json", self.inspect_image),
            web.get("/containers/json", self.list),
            web.post("/containers/create", self.create),
            web.post("/containers/{id}/start", self.start),
            web.get("/containers/{id}/json", self.inspect),
            web.post("/containers/{id}/wait", self.wait),
            web.post("/containers/{id}/stop", self.stop),
            web.delete("/containers/{id}", self.remove),
        ]

    async def version(self, _: web.Request) -> web.Response:
        return web.json_response({"ApiVersion": "1.41"})

    async def send_events(self, request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        self.listening.set()
        while True:
            await response.write(json.dumps({"Action": await self.events.get()}).encode() + b"\n")

    async def pull(self, request: web.Request) -> web.StreamResponse:
        self.pulled.append((request.query["fromImage"], request.headers["X-Registry-Auth"]))
        response = web.StreamResponse()
        await response.prepare(request)
        await response.write(b'{"status": "Pulling"}\r\n')
        if self.pull_error:
            await response.write(json.dumps({"error": self.pull_error}).encode() + b"\r\n")
        return response

    async def inspect_image(self, request: web.Request) -> web.Response:
        known = request.match_info["name"] in self.images
        return web.json_response({}, status=200 if known else 404)

    async def list(self, request: web.Request) -> web.Response:
        return web.json_response([self.container] if self.container else [])

    async def create(self, request: web.Request) -> web.Response:
        config = await request.json()
        state = {"Status": "created", "ExitCode": 0, "Pid": 0}
        self.container = {
            "Id": "c1",
            "Labels": config["Labels"],
            "Config": config,
            "State": state,
            "NetworkSettings": {"Ports": {"80/tcp": [{"HostPort": "8080"}, {"HostPort": "8080"}]}},
        }
        return web.json_response({"Id": "c1"}, status=201)

    async def start(self, _: web.Request) -> web.Response:
        if self.start_error:
            return web.json_response({"message": self.start_error}, status=400)
        self.container["State"] = {"Status": "running", "ExitCode": 0, "Pid": 42}
        return web.Response(status=204)

    async def inspect(self, _: web.Request) -> web.Response:
        if not self.container:
            return web.json_response({"message": "No such container"}, status=404)
        return web.json_response(self.container)

    async def wait(self, _: web.Request) -> web.Response:
        await self.ended.wait()
        return web.json_response({"StatusCode": 0})

    async def stop(self, _: web.Request) -> web.Response:
        if self.container["State"]["Status"] == "created":
            return web.Response(status=304)
        self.end(143)
        return web.Response(status=204)

    async def remove(self, _: web.Request) -> web.Response:
        self.container = {}
        return web.Response(status=204)

    def end(self, code: int) -> None:
        self.container["State"] = {"Status": "exited", "ExitCode": code, "Pid": 0}
        self.ended.set()

    def report_health(self, health: str, failures: int) -> None:
        self.container["State"]["Health"] = {"Status": health, "FailingStreak": failures}


@pytest.fixture
async def engine(tmp_path: Path) -> AsyncIterator[FakeEngine]:
    engine, application = FakeEngine(), web.Application()
    application.add_routes(engine.routes())
    runner = web.AppRunner(application, shutdown_timeout=0.1)
    await runner.setup()
    await web.UnixSite(runner, str(tmp_path / "docker.sock")).start()
    yield engine
    await runner.cleanup()


@pytest.fixture
async def images(tmp_path: Path) -> AsyncIterator[Images]:
    async with World(tmp_path).start() as networks:
        made = _images(tmp_path, networks)
        yield made
        await made.close()


def _images(tmp_path: Path, networks: Networks) -> Images:
    return Images(
        run_dir=tmp_path,
        state_dir=tmp_path,
        node_id="n1",
        hostname="w1",
        session=None,
        networks=networks,
        plugins=Plugins(tmp_path, tmp_path, None, str),
        engine=tmp_path / "docker.sock",
    )


async def started(container: TaskContainer) -> TaskContainer:
    await container.fetch()
    await container.create()
    await container.start()
    return container


async def test_a_task_from_pull_to_removal(engine: FakeEngine, images: Images) -> None:
    container = images.container(task())
    assert await container.observe() is None
    await started(container)
    assert engine.pulled == [("nginx:latest", "secret")]
    observed = await container.observe()
    assert observed is not None
    assert (observed.state, observed.pid, observed.container_id) == (State.RUNNING, 42, "c1")
    assert [port.published_port for port in observed.ports] == [8080]
    assert await images.task_ids() == {"t1"}
    engine.end(7)
    await container.wait()
    assert container.observed is not None
    assert container.observed.exit_code == 7
    await container.remove()
    assert engine.container == {}


async def test_tasks_that_start_together_share_a_pull(engine: FakeEngine, images: Images) -> None:
    await asyncio.gather(*(images.container(task()).fetch() for _ in range(5)))
    assert len(engine.pulled) == 1
    await images.container(task()).fetch()
    assert len(engine.pulled) == 2, "a later task gets the tag's newest image"


async def test_the_next_agent_finds_the_container(engine: FakeEngine, images: Images) -> None:
    await started(images.container(task()))
    again = images.container(Task(id="t1"))
    observed = await again.observe()
    assert observed is not None
    assert observed.state is State.RUNNING
    await again.stop(1.0)
    assert again.observed is not None
    assert again.observed.exit_code == 143


async def test_a_container_is_healthy_after_its_first_check(
    engine: FakeEngine, images: Images
) -> None:
    check = specs_pb2.HealthConfig(test=["CMD", "true"])
    container = await started(images.container(task(healthcheck=check)))
    for health, failures, healthy, unhealthy in (
        ("starting", 0, False, False),
        ("healthy", 2, True, False),
        ("unhealthy", 2, False, False),  # paused
        ("unhealthy", 3, False, True),
    ):
        engine.report_health(health, failures)
        observed = await container.observe()
        assert observed is not None
        assert (observed.healthy, observed.unhealthy) == (healthy, unhealthy)


async def test_an_unhealthy_container_is_noticed_before_its_next_check(
    engine: FakeEngine, images: Images
) -> None:
    check = specs_pb2.HealthConfig(test=["CMD", "true"], interval={"seconds": 3600})
    container = await started(images.container(task(healthcheck=check)))
    engine.report_health("healthy", 0)
    async with asyncio.timeout(30), asyncio.TaskGroup() as group:
        group.create_task(container.wait())
        await engine.listening.wait()
        engine.report_health("unhealthy", 3)
        engine.events.put_nowait("health_status: unhealthy")
    assert container.observed is not None
    assert container.observed.unhealthy


async def test_an_older_image_is_used_if_the_registry_fails(
    engine: FakeEngine, images: Images
) -> None:
    engine.pull_error = "registry is down"
    await images.container(task()).fetch()
    with pytest.raises(PreconditionError, match="cannot pull the image other:1: registry is down"):
        await images.container(task("other:1")).fetch()
    engine.images.add("sha256:abc")
    engine.pulled.clear()
    await images.container(task("sha256:abc")).fetch()
    assert engine.pulled == []


async def test_failures_of_the_command_and_of_users(engine: FakeEngine, images: Images) -> None:
    engine.start_error = "exec: no such file"
    with pytest.raises(CommandError, match="starting container failed: exec: no such file"):
        await started(images.container(task()))
    engine.start_error = ""
    container = await started(images.container(task()))
    await container.observe()
    engine.container = {}  # docker rm -f
    engine.ended.set()
    await container.wait()
    assert container.observed is not None
    assert (container.observed.state, container.observed.message) == (
        State.DEAD,
        "the container was removed",
    )


async def test_stopping_a_container_that_never_started(engine: FakeEngine, images: Images) -> None:
    container = images.container(task())
    await container.create()
    async with asyncio.timeout(5):
        await container.stop(1.0)
    assert engine.container["State"]["Status"] == "created"


async def test_without_an_engine(images: Images) -> None:
    assert await images.task_ids() == ()
    with pytest.raises(UnavailableError, match="Install Docker or Podman"):
        await images.container(task()).fetch()
