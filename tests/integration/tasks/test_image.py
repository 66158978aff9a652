"""The containers of tasks with images, with a server that answers like an engine."""

from __future__ import annotations

import asyncio
import contextlib
import json
import signal
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from aiohttp import web
from support.samples.networks import SampleNode, current_networks
from support.waiting import until

from agent.config import Options
from agent.engines.host import HostEngine
from agent.engines.plugins import Plugins
from agent.lifecycle.supervision import first_of
from agent.linux.init_process import InitProcess
from agent.runtime.spec import CommandError, State
from agent.session.events import SessionPhase
from agent.status import StandaloneStatus
from agent.tasks import lifecycle
from agent.tasks.adoption import AdoptedContainer
from agent.tasks.container import ContainerLostError, LogOptions, TaskContainer
from agent.tasks.host import ImageHost
from agent.tasks.image import ImageContainer
from agent.tasks.restart import RestartWatch
from agent.tasks.silence import Progress
from agent.tasks.silence_watch import SilenceWatch
from agent.tasks.spec import workload_id
from agent.tasks.stop_signal import StopSignal
from agent.tasks.task import ServiceTask
from agent.tasks.timing import TaskTiming
from swarm.api.docker.swarmkit import specs_pb2
from swarm.errors import PreconditionError, UnavailableError
from swarm.keeper_protocol import EXITED
from swarm.model import ContainerStatus, Task, TaskSpec, TaskState, TaskStatus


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
        self.image_inspections = 0
        self.start_error = ""
        self.warnings: list[str] | None = None
        self.failing_inspections = 0
        self.searches = 0
        self.container: dict[str, Any] = {}
        self.pause_containers: dict[str, dict[str, Any]] = {}
        self.started_at = datetime.now(UTC)
        self.answering = asyncio.Event()
        self.answering.set()
        self.unlocked = asyncio.Event()  # the container's lock, which an inspection needs
        self.unlocked.set()
        self.is_stopped = False
        self.events: asyncio.Queue[str] = asyncio.Queue()
        self.past_events: list[str] | None = []  # None makes requests for them fail
        self.has_sent_past_events = False
        self.listening = asyncio.Event()
        self.info: dict[str, Any] = {"Swarm": {"LocalNodeState": "inactive"}}
        self.crashes_after = ""  # the end of a request's path
        self.log = [b"2026-01-01T00:00:01.000000001Z  one\n"]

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
            web.get("/containers/{id}/logs", self.logs),
            web.get("/info", self.describe),
            web.get("/_ping", self.version),
            web.get("/networks/bridge", self.bridge),
            web.post("/containers/{id}/stop", self.stop),
            web.delete("/containers/{id}", self.remove),
        ]

    @web.middleware
    async def availability(self, request: web.Request, handler: Any) -> web.StreamResponse:
        await self.answering.wait()
        if self.is_stopped:
            request.transport.abort()
            return web.Response()
        response = await handler(request)
        if self.crashes_after and request.path.endswith(self.crashes_after):
            self.crashes_after, self.is_stopped = "", True
            request.transport.abort()
        return response

    async def logs(self, _: web.Request) -> web.Response:
        return web.Response(body=b"".join(self.log))

    async def bridge(self, _: web.Request) -> web.Response:
        return web.json_response({"Created": self.started_at.isoformat()})

    async def version(self, _: web.Request) -> web.Response:
        return web.json_response({"ApiVersion": "1.41"})

    async def send_events(self, request: web.Request) -> web.StreamResponse:
        if "until" in request.query:
            return self.send_past_events()
        response = web.StreamResponse()
        await response.prepare(request)
        self.listening.set()
        while True:
            event = {"Type": "container", "Action": await self.events.get(), "Actor": {"ID": "c1"}}
            await response.write(json.dumps(event).encode() + b"\n")

    def send_past_events(self) -> web.Response:
        self.has_sent_past_events = True
        if self.past_events is None:
            return web.json_response({"message": "too many open files"}, status=500)
        lines = [json.dumps({"Action": action}) + "\n" for action in self.past_events]
        return web.Response(text="".join(lines))

    async def pull(self, request: web.Request) -> web.StreamResponse:
        self.pulled.append((request.query["fromImage"], request.headers["X-Registry-Auth"]))
        response = web.StreamResponse()
        await response.prepare(request)
        await response.write(b'{"status": "Pulling"}\r\n')
        if self.pull_error:
            await response.write(json.dumps({"error": self.pull_error}).encode() + b"\r\n")
        return response

    async def inspect_image(self, request: web.Request) -> web.Response:
        self.image_inspections += 1
        name = request.match_info["name"]
        known = not self.images.isdisjoint({name, f"{name}:latest"})
        return web.json_response({}, status=200 if known else 404)

    async def list(self, request: web.Request) -> web.Response:
        filters = json.loads(request.query["filters"])
        if "id" in filters:
            is_listed = self.container.get("Id") in filters["id"]
        else:
            name, _, value = filters["label"][0].partition("=")
            is_listed = self.container and self.container["Labels"].get(name) == value
        self.searches += 1
        if not is_listed:
            return web.json_response([])
        summary = {"State": self.container["State"]["Status"], "Names": ["/web.1"]}
        return web.json_response([self.container | summary, *self.pause_containers.values()])

    async def describe(self, _: web.Request) -> web.Response:
        return web.json_response(self.info)

    async def create(self, request: web.Request) -> web.Response:
        if self.container:
            return web.json_response({"message": "the name is in use"}, status=409)
        config = await request.json()
        state = {"Status": "created", "ExitCode": 0, "Pid": 0}
        self.container = {
            "Id": "c1",
            "Labels": config["Labels"],
            "Config": config,
            "State": state,
            "NetworkSettings": {"Ports": {"80/tcp": [{"HostPort": "8080"}, {"HostPort": "8080"}]}},
        }
        return web.json_response({"Id": "c1", "Warnings": self.warnings}, status=201)

    async def start(self, _: web.Request) -> web.Response:
        if not self.container:
            return web.json_response({"message": "No such container"}, status=404)
        if self.start_error:
            return web.json_response({"message": self.start_error}, status=400)
        self.container["State"] = {"Status": "running", "ExitCode": 0, "Pid": 42}
        return web.Response(status=204)

    async def inspect(self, _: web.Request) -> web.Response:
        await self.unlocked.wait()
        if self.failing_inspections:
            self.failing_inspections -= 1
            return web.json_response({"message": "too many open files"}, status=500)
        if not self.container:
            return web.json_response({"message": "No such container"}, status=404)
        return web.json_response(self.container)

    async def stop(self, _: web.Request) -> web.Response:
        if self.container["State"]["Status"] == "created":
            return web.Response(status=304)
        self.end(143)
        return web.Response(status=204)

    async def remove(self, request: web.Request) -> web.Response:
        if not self.pause_containers.pop(request.match_info["id"], None):
            self.container = {}
        return web.Response(status=204)

    def end(self, code: int) -> None:
        self.container["State"] = {"Status": "exited", "ExitCode": code, "Pid": 0}
        self.container["State"]["FinishedAt"] = datetime.now(UTC).isoformat()
        self.events.put_nowait("die")

    def report_health(self, health: str, failures: int) -> None:
        self.container["State"]["Health"] = {"Status": health, "FailingStreak": failures}


@pytest.fixture
async def engine(tmp_path: Path) -> AsyncIterator[FakeEngine]:
    engine = FakeEngine()
    application = web.Application(middlewares=[engine.availability])
    application.add_routes(engine.routes())
    runner = web.AppRunner(application, shutdown_timeout=0.01, handler_cancellation=True)
    await runner.setup()
    await web.UnixSite(runner, str(tmp_path / "docker.sock")).start()
    yield engine
    await runner.cleanup()


@pytest.fixture
async def images(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ImageHost]:
    for name in ("engines.host.RETRY", "engines.host.CHECK_INTERVAL", "tasks.outage.POLL"):
        monkeypatch.setattr(f"agent.{name}", 0.01)
    for module in ("image", "engine_container"):
        monkeypatch.setattr(f"agent.tasks.{module}.RETRY_SECONDS", 0.01)
    engine = HostEngine(tmp_path / "docker.sock")
    following = asyncio.create_task(engine.run())
    async with SampleNode(tmp_path).start() as networks:
        yield ImageHost(
            settings=Options(run_dir=tmp_path, state_dir=tmp_path, hostname="w1"),
            node_id="n1",
            session=SimpleNamespace(heartbeat_period=5.0, phase=SessionPhase.ACTIVE),
            networks=current_networks(networks),
            plugins=Plugins(tmp_path, tmp_path, engine, StandaloneStatus()),
            engine=engine,
            images=None,
        )
    following.cancel()
    await asyncio.wait({following})


def session_of(images, report):
    images.session.report = report
    return images.session


async def started(container: TaskContainer) -> TaskContainer:
    await container.fetch()
    await container.create()
    await container.start()
    return container


async def test_a_task_from_pull_to_removal(engine: FakeEngine, images: ImageHost) -> None:
    container = ImageContainer(images, task())
    assert await container.observe() is None
    await started(container)
    assert engine.pulled == [("nginx:latest", "secret")]
    observed = await container.observe()
    assert observed is not None
    assert (observed.state, observed.pid, observed.container_id) == (State.RUNNING, 42, "c1")
    assert [port.published_port for port in observed.ports] == [8080]
    assert await images.found_tasks() == [Task(id="t1")]
    engine.end(7)
    await container.wait()
    assert container.observed is not None
    assert container.observed.exit_code == 7
    await container.remove()
    assert engine.container == {}


async def test_tasks_that_start_together_share_a_pull(
    engine: FakeEngine, images: ImageHost
) -> None:
    await asyncio.gather(*(ImageContainer(images, task()).fetch() for _ in range(5)))
    assert len(engine.pulled) == 1
    await ImageContainer(images, task()).fetch()
    assert len(engine.pulled) == 2, "a later task gets the tag's newest image"


async def test_the_next_agent_finds_the_container(engine: FakeEngine, images: ImageHost) -> None:
    await started(ImageContainer(images, task()))
    again = ImageContainer(images, Task(id="t1"))
    observed = await again.observe()
    assert observed is not None
    assert observed.state is State.RUNNING
    await again.stop(1.0)
    assert again.observed is not None
    assert again.observed.exit_code == 143


async def test_a_stored_pause_container_is_removed_with_its_task(engine, images, tmp_path):
    await started(ImageContainer(images, task()))
    engine.end(255)
    labels = engine.container["Labels"] | {"overswarm.network": ""}
    pause = {"Id": "c2", "Labels": labels, "State": "exited", "Names": ["/web.1.network"]}
    engine.pause_containers["c2"] = pause
    (name_files := tmp_path / "tasks" / workload_id("t1")).mkdir(parents=True)
    container = AdoptedContainer(images, task())
    assert (await container.observe()).state is State.EXITED
    await container.remove()
    assert (engine.container, engine.pause_containers) == ({}, {})
    assert not name_files.exists()


@pytest.mark.parametrize("state", [State.RUNNING, State.EXITED, State.DEAD])
async def test_a_listed_container_is_inspected_without_another_search(engine, images, state):
    await started(ImageContainer(images, task()))
    await images.found_tasks()
    if state is State.EXITED:
        engine.end(1)
    elif state is State.DEAD:
        engine.container = {}
    status = TaskStatus(state=TaskState.RUNNING, container=ContainerStatus(container_id="c1"))
    observed = await AdoptedContainer(images, replace(task(), status=status)).observe()
    assert (observed.state, engine.searches) == (state, 1)


async def test_containers_of_another_node_count_only_if_this_host_has_been_that_node(
    engine, images
):
    await started(ImageContainer(images, replace(task(), node_id="old")))
    assert await images.found_tasks() == []
    images.former_nodes = ("old",)
    assert await images.found_tasks() == [Task(id="t1")]
    engine.info["Swarm"]["LocalNodeState"] = "active"
    assert await images.found_tasks() == []


async def test_a_container_is_healthy_after_its_first_check(
    engine: FakeEngine, images: ImageHost
) -> None:
    check = specs_pb2.HealthConfig(test=["CMD", "true"])
    container = await started(ImageContainer(images, task(healthcheck=check)))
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
    engine: FakeEngine, images: ImageHost
) -> None:
    check = specs_pb2.HealthConfig(test=["CMD", "true"], interval={"seconds": 3600})
    container = await started(ImageContainer(images, task(healthcheck=check)))
    engine.report_health("healthy", 0)
    async with asyncio.timeout(30), asyncio.TaskGroup() as group:
        group.create_task(container.wait())
        await engine.listening.wait()
        engine.report_health("unhealthy", 3)
        engine.events.put_nowait("health_status: unhealthy")
    assert container.observed is not None
    assert container.observed.unhealthy


async def test_an_older_image_is_used_if_the_registry_fails(
    engine: FakeEngine, images: ImageHost
) -> None:
    engine.pull_error = "registry is down"
    await asyncio.gather(*(ImageContainer(images, task()).fetch() for _ in range(5)))
    assert engine.image_inspections == 1, "tasks that start together share the answer"
    with pytest.raises(PreconditionError, match="cannot pull the image other:1: registry is down"):
        await ImageContainer(images, task("other:1")).fetch()
    engine.images.add("sha256:abc")
    engine.pulled.clear()
    await ImageContainer(images, task("sha256:abc")).fetch()
    assert engine.pulled == []


async def test_failures_of_the_command_and_of_users(engine: FakeEngine, images: ImageHost) -> None:
    engine.start_error = "exec: no such file"
    with pytest.raises(CommandError, match="starting container failed: exec: no such file"):
        await started(ImageContainer(images, task()))
    engine.start_error, engine.container = "", {}
    container = await started(ImageContainer(images, task()))
    await container.observe()
    engine.container = {}  # docker rm -f
    await container.wait()
    assert container.observed is not None
    assert (container.observed.state, container.observed.message) == (
        State.DEAD,
        "the container was removed",
    )


async def test_stopping_a_container_that_never_started(
    engine: FakeEngine, images: ImageHost
) -> None:
    container = ImageContainer(images, task())
    await container.create()
    async with asyncio.timeout(5):
        await container.stop(1.0)
    assert engine.container["State"]["Status"] == "created"


async def test_without_an_engine(images: ImageHost) -> None:
    assert await images.found_tasks() == []
    with pytest.raises(UnavailableError, match="Install Docker or Podman"):
        await ImageContainer(images, task()).fetch()


@contextlib.asynccontextmanager
async def running(images: ImageHost) -> AsyncIterator[tuple[ServiceTask, list[TaskStatus]]]:
    """Run a task, and provide it with what it reports after it has started."""
    reports: list[TaskStatus] = []
    service_task = ServiceTask(
        replace(task(), desired_state=TaskState.RUNNING),
        session=session_of(images, lambda _, status: reports.append(status)),
        networks=images.networks,
        container=ImageContainer(images, task()),
        others=tuple,
        timing=TaskTiming(retry=0.01),
    )
    async with asyncio.TaskGroup() as group:
        run = group.create_task(lifecycle.run(service_task))
        await until(lambda: reports and reports[-1].state is TaskState.RUNNING)
        reports.clear()
        yield service_task, reports
        run.cancel()


async def restart_after_a_crash(engine: FakeEngine, images: ImageHost) -> None:
    await until(lambda: engine.is_stopped and not images.engine.can_run)
    engine.is_stopped = False


@pytest.mark.parametrize("step", ["/images/create", "/containers/create"])
async def test_a_task_is_prepared_again_after_a_crash_of_the_engine(engine, images, step):
    engine.crashes_after = step
    await asyncio.gather(
        started(ImageContainer(images, task())), restart_after_a_crash(engine, images)
    )
    assert engine.container["State"]["Status"] == "running"


async def test_a_crash_during_the_start_is_not_the_fault_of_the_task(engine, images):
    engine.crashes_after = "/start"
    with pytest.raises(ContainerLostError, match="engine failed during the start"):
        await started(ImageContainer(images, task()))


async def test_a_container_that_was_pruned_before_its_start_is_created_again(engine, images):
    container = ImageContainer(images, task())
    await container.create()
    engine.container = {}
    await container.start()
    assert engine.container["State"]["Status"] == "running"


async def test_a_followed_log_continues_after_a_restart_of_the_engine(engine, images):
    container = await started(ImageContainer(images, task(tty=True)))
    async with contextlib.aclosing(container.logs(LogOptions(follow=True))) as log:
        assert [line.data for line in await anext(log)] == [b"one\n"]
        engine.is_stopped = True
        engine.log.append(b"2026-01-01T00:00:01.000000002Z  two\n")
        lines, _ = await asyncio.gather(anext(log), restart_after_a_crash(engine, images))
    assert [line.data for line in lines] == [b"two\n"]


@pytest.mark.parametrize("is_short", [True, False])
async def test_a_task_is_drained_during_an_outage(engine, images, monkeypatch, is_short):
    async with running(images) as (service_task, reports):
        engine.is_stopped = True
        await until(lambda: not images.engine.can_run)
        service_task.update(replace(service_task.task, desired_state=TaskState.SHUTDOWN))
        with pytest.raises(TimeoutError):  # its command may still run
            await until(lambda: reports, seconds=0.05)
        if not is_short:
            monkeypatch.setattr("agent.tasks.outage.MIN_OUTAGE", 0)
            images.session.heartbeat_period = 0
            await until(lambda: reports)
        engine.is_stopped = False
        await until(lambda: reports and engine.container["State"]["Status"] == "exited")
        assert [(each.state, not each.err) for each in reports] == [(TaskState.SHUTDOWN, is_short)]


@pytest.mark.parametrize("is_late", [False, True])
async def test_a_task_waits_for_an_engine_that_starts_after_the_daemon(
    engine: FakeEngine, images: ImageHost, monkeypatch: pytest.MonkeyPatch, is_late: bool
) -> None:
    monkeypatch.setattr("agent.engines.host.START_SECONDS", float("inf"))
    monkeypatch.setattr("agent.tasks.outage.MIN_OUTAGE", 0)
    images.session.heartbeat_period = 0
    engine.is_stopped = True
    host = replace(images, engine=HostEngine(images.engine.chosen))
    states: list[TaskState] = []
    service_task = ServiceTask(
        replace(task(), desired_state=TaskState.RUNNING),
        session=session_of(images, lambda _, status: states.append(status.state)),
        networks=host.networks,
        container=ImageContainer(host, task()),
        others=tuple,
        timing=TaskTiming(),
    )
    async with asyncio.TaskGroup() as group:
        runs = [
            group.create_task(host.engine.run()),
            group.create_task(lifecycle.run(service_task)),
        ]
        await until(lambda: TaskState.PREPARING in states)
        with pytest.raises(TimeoutError):
            await until(lambda: states[-1] > TaskState.PREPARING, seconds=0.1)
        if is_late:
            monkeypatch.setattr("agent.engines.host.START_SECONDS", 0)
        else:
            engine.is_stopped = False
        await until(lambda: states[-1] >= TaskState.RUNNING)
        assert (states[-1] is not TaskState.RUNNING) is is_late
        for run in runs:
            run.cancel()


async def test_a_short_outage_changes_nothing(engine: FakeEngine, images: ImageHost) -> None:
    async with running(images) as (_, reports):
        engine.is_stopped = True
        await until(lambda: not images.engine.can_run)
        assert "has not answered since" in images.engine.state.value.problem
        engine.is_stopped = False
        await images.engine.up()
        assert reports == []
        engine.end(0)
        await until(lambda: reports)
        assert [each.state for each in reports] == [TaskState.COMPLETE]


async def test_a_task_whose_process_is_invisible_is_given_up_if_its_engine_hangs(
    engine: FakeEngine, images: ImageHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(images) as (_, reports):
        with monkeypatch.context() as patch:
            patch.setattr("agent.engines.host.ANSWER_TIMEOUT", 0.01)
            patch.setattr("agent.tasks.outage.MIN_OUTAGE", 0)
            images.session.heartbeat_period, images.session.phase = 0, SessionPhase.WAITING
            engine.answering.clear()
            await until(lambda: not images.engine.can_run)
            with pytest.raises(TimeoutError):  # without a manager, nothing would replace it
                await until(lambda: reports, seconds=0.1)
            images.session.phase = SessionPhase.ACTIVE
            await until(lambda: reports)
        engine.answering.set()
        await until(lambda: engine.container["State"]["Status"] == "exited")
        (report,) = reports
        assert report.state is TaskState.SHUTDOWN
        assert "the container engine did not answer" in report.err


async def cat():
    return await asyncio.create_subprocess_exec("cat", stdin=asyncio.subprocess.PIPE)


async def first_silence(silences, **facts):
    async for silence in silences:
        if silence and all(getattr(silence, name) == fact for name, fact in facts.items()):
            return silence
    return None


async def test_a_process_is_followed_through_an_outage(engine, images, monkeypatch):
    monkeypatch.setattr("agent.tasks.outage.MIN_OUTAGE", 0)
    images.session.heartbeat_period = 0
    watch, process = SilenceWatch(images, task(), str), await cat()
    await watch.note_run(Path("/"), process.pid)
    engine.is_stopped = True
    async with contextlib.aclosing(watch.follow()) as silences:
        outage = await first_silence(silences, is_long=True)
        assert (outage.progress, outage.keeps_exit_code) == (Progress.RUNNING, False)
        await process.communicate(b"\n")
        assert (await anext(silences)).progress is Progress.EXITED


@pytest.mark.parametrize("was_sent", [False, True])
async def test_a_task_gets_one_stop_signal_without_its_engine(images, monkeypatch, was_sent):
    monkeypatch.setattr("agent.tasks.outage.MIN_OUTAGE", 0)
    images.session.heartbeat_period = 0
    process = await asyncio.create_subprocess_exec("cat", stdin=asyncio.subprocess.PIPE)
    directory = Path(f"/proc/{process.pid}")
    monkeypatch.setattr(InitProcess, "find", lambda _: InitProcess.open(directory, ""))
    reports, records = [], []
    status = TaskStatus(state=TaskState.RUNNING)
    service_task = ServiceTask(
        replace(task(), desired_state=TaskState.SHUTDOWN, status=status),
        session=session_of(images, lambda _, status: reports.append(status)),
        networks=images.networks,
        container=ImageContainer(images, task()),
        others=tuple,
        timing=TaskTiming(),
        stop_signal=StopSignal(time.monotonic() - 60 if was_sent else None, records.append),
    )
    await first_of(lifecycle.run(service_task), until(lambda: reports))
    assert await process.wait() == -(signal.SIGKILL if was_sent else signal.SIGTERM)
    assert len(records) == (0 if was_sent else 1)


async def test_a_stop_signal_is_not_recorded_while_it_waits_for_the_engine(engine, images):
    container = await started(ImageContainer(images, task()))
    engine.is_stopped = True
    await until(lambda: not images.engine.can_run)
    records = []
    stop_signal = StopSignal(record=records.append)
    with pytest.raises(TimeoutError):  # The next daemon still has to send it.
        await asyncio.wait_for(stop_signal.stop(container, 10), 0.05)
    assert records == []
    engine.is_stopped = False
    await stop_signal.stop(container, 10)
    assert len(records) == 1


async def test_an_error_of_the_engine_does_not_stop_a_serving_task(engine, images):
    async with running(images) as (_, reports):
        engine.failing_inspections = 3
        engine.events.put_nowait("health_status: healthy")
        await until(lambda: not engine.failing_inspections)
        assert engine.container["State"]["Status"] == "running"
        engine.end(7)
        await until(lambda: reports and reports[-1].state is TaskState.FAILED)
        assert reports[-1].err == "task: non-zero exit (7)"


@pytest.mark.parametrize(
    ("engine_error", "has_rebooted", "expected"),
    [
        ("mount timed out", False, "starting container failed: mount timed out"),
        ("", False, "had not finished starting when the daemon was restarted"),
        (None, False, "disappeared while the daemon was not running"),
        (None, True, "the host was restarted"),
    ],
)
async def test_an_interrupted_start_names_its_cause(
    engine, images, engine_error, has_rebooted, expected
):
    if engine_error is not None:
        await ImageContainer(images, task()).create()
        engine.container["State"]["Error"] = engine_error
    status = TaskStatus(state=TaskState.STARTING, timestamp=1 if has_rebooted else time.time_ns())
    reports = []
    service_task = ServiceTask(
        replace(task(), desired_state=TaskState.RUNNING, status=status),
        session=session_of(images, lambda _, status: reports.append(status)),
        networks=images.networks,
        container=ImageContainer(images, task()),
        others=tuple,
        timing=TaskTiming(),
    )
    await first_of(lifecycle.run(service_task), until(lambda: reports))
    assert reports[0].state is TaskState.FAILED
    assert expected in reports[0].err


async def test_the_engines_warnings_stay_in_the_status_until_the_task_fails(engine, images):
    engine.warnings = ["Limitation discarded.", "Wrong platform."]
    reports = [TaskStatus()]

    async def run_agent(state):
        service_task = ServiceTask(
            replace(task(), desired_state=TaskState.RUNNING, status=reports[-1]),
            session=session_of(images, lambda _, status: reports.append(status)),
            networks=images.networks,
            container=ImageContainer(images, task()),
            others=tuple,
            timing=TaskTiming(),
        )
        count = len(reports)
        await first_of(
            lifecycle.run(service_task),
            until(lambda: reports[count:] and reports[-1].state is state),
        )
        return reports[-1].message

    warned = "started; the engine warns: Limitation discarded.; the engine warns: Wrong platform."
    assert await run_agent(TaskState.RUNNING) == warned
    reports[-1] = replace(reports[-1], state=TaskState.STARTING)  # the next agent reports it again
    assert await run_agent(TaskState.RUNNING) == warned
    engine.container = {}
    assert await run_agent(TaskState.FAILED) == "started"


async def test_reading_a_log_ends_when_the_engine_hangs(engine, images, monkeypatch):
    container = await started(ImageContainer(images, task(tty=True)))
    assert len([lines async for lines in container.logs(LogOptions())]) == 1
    monkeypatch.setattr("agent.engines.host.ANSWER_TIMEOUT", 0.01)
    engine.answering.clear()
    with pytest.raises(UnavailableError, match="has not answered"):
        await anext(container.logs(LogOptions()))


async def test_a_closed_client_counts_as_an_unavailable_engine(engine, images):
    adapter = await images.engine.up()
    await adapter.api.close()
    with pytest.raises(UnavailableError, match="is closed"):
        await adapter.api.call("GET", "/info")


async def test_a_slow_engine_keeps_exit_codes(engine, images, monkeypatch):
    await images.engine.up()
    monkeypatch.setattr("agent.engines.host.ANSWER_TIMEOUT", 0.01)
    engine.answering.clear()
    async with contextlib.aclosing(SilenceWatch(images, task(), str).follow()) as silences:
        assert await first_silence(silences, keeps_exit_code=True)


async def test_a_task_is_held_up_if_its_engine_misses_the_end_of_its_process(
    engine, images, monkeypatch
):
    monkeypatch.setattr("agent.runtime.watcher.LOOK_INTERVAL", 0.001)
    monkeypatch.setattr("agent.tasks.silence_watch.NOTICE_SECONDS", 0.001)
    await images.engine.up()
    watch = SilenceWatch(images, task(), str)
    first, restarted = await cat(), await cat()
    await watch.note_run(Path("/"), first.pid)
    await first.communicate(b"\n")
    await watch.note_run(Path("/"), restarted.pid)
    async with contextlib.aclosing(watch.follow()) as silences:
        next_silence = asyncio.ensure_future(anext(silences))
        assert not (await asyncio.wait([next_silence], timeout=0.1))[0]
        await restarted.communicate(b"\n")
        holdup = await next_silence
    assert holdup.has_ended
    assert "its engine has not noticed" in holdup.cause


async def test_an_engine_that_gets_stuck_late_on_an_exit_has_not_missed_it(
    engine, images, monkeypatch
):
    monkeypatch.setattr("agent.tasks.silence_watch.MONITORED_NOTICE_SECONDS", 0.001)
    monkeypatch.setattr("agent.tasks.silence_watch.SEARCH_INTERVAL", 0.01)
    monkeypatch.setattr("agent.engines.busy.PROBE_SECONDS", 0.5)
    await started(ImageContainer(images, task()))
    monkeypatch.setattr(InitProcess, "is_gone", lambda *_: True)
    watch = SilenceWatch(images, task(), lambda: "c1")
    assert not await watch.note_run(Path("/"), 0)
    engine.failing_inspections = 1
    async with asyncio.timeout(30), contextlib.aclosing(watch.follow(lambda: True)) as silences:
        await first_silence(silences, is_exit_missed=True)
        await until(lambda: not engine.failing_inspections)  # The first probe has its answer.
        engine.unlocked.clear()
        holdup = await first_silence(silences, is_exit_missed=False)
    assert holdup.has_ended
    assert "the engine is busy with container web.1" in holdup.cause


async def test_the_exit_of_a_monitored_task_needs_no_periodic_look(engine, images, monkeypatch):
    monkeypatch.setattr("agent.runtime.watcher.LOOK_INTERVAL", 10**9)
    monkeypatch.setattr("agent.tasks.silence_watch.NOTICE_SECONDS", 10**9)
    monkeypatch.setattr("agent.tasks.silence_watch.MONITORED_NOTICE_SECONDS", 0.001)
    await images.engine.up()
    watch, process = SilenceWatch(images, task(), str), await cat()
    await watch.note_run(Path("/"), process.pid)
    await process.communicate(b"\n")
    async with contextlib.aclosing(watch.follow(lambda: True)) as silences:
        assert (await anext(silences)).has_ended


async def test_the_short_notice_ends_with_the_monitoring(engine, images, monkeypatch):
    monkeypatch.setattr("agent.tasks.silence_watch.NOTICE_SECONDS", 0.001)
    monkeypatch.setattr("agent.tasks.silence_watch.MONITORED_NOTICE_SECONDS", 10**9)
    await images.engine.up()
    watch = SilenceWatch(images, replace(task(), is_monitored=True), str)
    process = await cat()
    await watch.note_run(Path("/"), process.pid)
    await process.communicate(b"\n")
    answers = [True]
    following = watch.follow(lambda: bool(answers and answers.pop()))
    async with asyncio.timeout(30), contextlib.aclosing(following) as silences:
        assert (await anext(silences)).has_ended


@pytest.mark.parametrize("ended_with", ["engine", "host"])
async def test_an_exit_code_of_zero_is_no_success_after_a_restart(
    engine: FakeEngine, images: ImageHost, ended_with: str
) -> None:
    async with running(images) as (_, reports):
        engine.end(0)
        if ended_with == "engine":
            engine.started_at = datetime.now(UTC)
        else:
            images.engine.last.keeps_containers = True
            engine.container["State"]["FinishedAt"] = "2001-01-01T00:00:00.123456789Z"
        await until(lambda: reports)
        assert reports[0].state is TaskState.SHUTDOWN
        assert reports[0].err == "the container was stopped with its engine or its host"


@pytest.mark.parametrize(
    ("error", "code", "with_engine", "states"),
    [
        (EXITED, 0, False, [TaskState.COMPLETE]),
        (EXITED, 3, False, [TaskState.FAILED]),
        (EXITED, 0, True, []),
        (EXITED, 143, True, []),
        ("the container ended while its engine was down", 3, False, []),
    ],
)
async def test_the_exit_code_that_a_keeper_could_not_see_is_reported(
    engine, images, error, code, with_engine, states
):
    await started(ImageContainer(images, task()))
    engine.end(code)
    if with_engine:
        engine.started_at = datetime.now(UTC)
    reports = []
    service_task = ServiceTask(
        replace(task(), status=TaskStatus(state=TaskState.SHUTDOWN, err=error)),
        session=session_of(images, lambda _, status: reports.append(status)),
        networks=images.networks,
        container=ImageContainer(images, task()),
        others=tuple,
        timing=TaskTiming(),
    )
    await first_of(lifecycle.run(service_task), until(lambda: not service_task.is_stray))
    assert [report.state for report in reports] == states


async def test_a_killed_container_is_not_expected_to_restart(engine, images, monkeypatch):
    monkeypatch.setattr("agent.tasks.restart.RESTART_SECONDS", 3600)
    async with running(images) as (_, reports):
        await engine.listening.wait()
        engine.past_events = ["die"]
        with images.engine.events("c1") as events:  # An inspection must not overtake the event.
            engine.events.put_nowait("kill")
            await events.get()
        engine.end(137)
        await until(lambda: reports)
        assert (reports[0].state, reports[0].err) == (TaskState.FAILED, "task: non-zero exit (137)")
        assert engine.has_sent_past_events


@pytest.mark.parametrize(
    "past_events",
    [["stop", "die"], ["die", "stop"], [], None],
    ids=["stop first", "die first", "forgotten", "unreadable"],
)
async def test_a_container_that_may_have_been_stopped_gets_time_to_restart(
    engine, images, monkeypatch, past_events
):
    monkeypatch.setattr("agent.tasks.restart.RESTART_SECONDS", 0.2)
    engine.past_events = past_events
    await images.engine.up()
    watch = RestartWatch(images)
    watch.note({"FinishedAt": datetime.now(UTC).isoformat()})
    began = time.monotonic()
    await watch.wait_for_return("c1")
    assert time.monotonic() - began >= 0.2
    assert engine.has_sent_past_events
