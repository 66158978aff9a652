"""Runs an image task as an ordinary container of this host's Docker or Podman."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any, Final, TypeAlias
from urllib.parse import quote

from agent.engines.adapter import Adapter
from agent.engines.busy import NO_TIMEOUT
from agent.engines.detect import SOCKETS, EngineVersion
from agent.engines.health import Health, StartChecks, check_command
from agent.engines.host import EngineState
from agent.engines.volumes import delete_volume
from agent.lifecycle.supervision import first_of
from agent.runtime.logs import LogLine
from agent.runtime.session import CommandSession
from agent.runtime.spec import CommandError, State
from agent.tasks import image_spec
from agent.tasks.anonymous_volumes import AnonymousVolumes
from agent.tasks.container import (
    Command,
    ContainerLostError,
    ContainerRestartedError,
    LogOptions,
    Observed,
)
from agent.tasks.devices import check_offered
from agent.tasks.endpoints import overlays
from agent.tasks.engine_container import NOT_FOUND, RETRY_SECONDS, EngineContainer
from agent.tasks.engine_exec import execute
from agent.tasks.engine_logs import read_lines
from agent.tasks.fetch_progress import FetchProgress
from agent.tasks.file_owners import find_reader
from agent.tasks.host import ImageHost
from agent.tasks.kept_files import KeptFiles, remove_image
from agent.tasks.names import container_name
from agent.tasks.other_writers import OtherWriters
from agent.tasks.own_names import own_hosts
from agent.tasks.podman_wiring import PodmanWiring
from agent.tasks.restart import RestartWatch
from agent.tasks.secrets import TaskFiles, has_files_for_user
from agent.tasks.silence import Holdup, Outage
from agent.tasks.silence_watch import SilenceWatch
from agent.tasks.spec import workload_id
from agent.tasks.startup import Startup
from agent.tasks.wiring import Wiring
from swarm import specs
from swarm.api.docker.swarmkit import specs_pb2
from swarm.contract import DOCKER_SOCKET
from swarm.docker.client import EngineError
from swarm.docker.containers import InspectedContainer
from swarm.docker.task_templates import expand_payload
from swarm.errors import SwarmError, UnavailableError
from swarm.images import reference
from swarm.model import Task, TaskState
from swarm.settings.compose import health_mode
from swarm.util.disk import on_disk

NOTICE_SECONDS: Final = 5.0
"""How long to wait after a failed request for an engine outage to be detected."""

MAX_OUTAGES: Final = 3
"""Maximum number of attempts at a preparation step that engine outages keep interrupting."""

CREATE_TIMEOUT: Final = 300.0
"""Timeout for creating or removing a container, in seconds.

A busy engine is slow to copy large images.
"""

START_POLL: Final = 0.5
"""Polling interval while a container is becoming healthy without events, in seconds."""
MIN_HEALTH_INTERVAL: Final = 1.0
"""Minimum interval for polling the health of a running container, in seconds."""

_Step: TypeAlias = Callable[[], Awaitable[None]]


class ImageContainer(EngineContainer):
    """A :class:`~agent.tasks.container.TaskContainer` that runs an image in Docker or Podman."""

    def __init__(self, host: ImageHost, task: Task) -> None:
        super().__init__(host.engine, task)
        self._host = host
        self._key = workload_id(task.id)
        self._local_image = ""  # the name of a swarm image in the engine
        self._secrets = TaskFiles(host.settings.run_dir, self._key, self._read_file)
        self._kept = KeptFiles(task)
        self._volumes = AnonymousVolumes(task)
        self._volume_report = task.status.volumes
        self._writers = OtherWriters(host, task)
        self._silence = SilenceWatch(host, task, lambda: self._id)
        self._restarts = RestartWatch(host)
        self._health_interval = 0.0  # 0 if there is no health check
        mode = health_mode(task.service_annotations.labels)
        self._startup = None if mode is None else Startup(task, mode)

    @cached_property
    def _spec(self) -> specs_pb2.ContainerSpec:
        host = self._host
        spec = image_spec.container_spec(self._task, host.settings.node_name)
        engines = [str(path) for path in (*SOCKETS, host.engine.chosen) if path]
        image_spec.redirect_sockets(spec, engines, host.settings.run_dir / DOCKER_SOCKET)
        return spec

    @cached_property
    def _wiring(self) -> Wiring:
        """The container's network setup, for Docker or Podman.

        It is created lazily, because the kind of engine is unknown until the engine has responded.
        """
        is_podman = self._engine.last is not None and self._engine.last.version.podman
        if is_podman:
            return PodmanWiring(self._host, self._task)
        return Wiring(self._host, self._task)

    def _read_file(self, kind: str, file_id: str) -> bytes | None:
        """Return the content of a secret or config, with any template expanded."""
        session = self._host.session
        file = session.file(kind, file_id)
        if file is None:
            return None

        def read_included(included_kind: str, included_id: str) -> bytes | None:
            included = session.file(included_kind, included_id)
            return None if included is None else included.data

        return expand_payload(
            file.data,
            file.templating,
            is_secret=kind == "secret",
            spec=specs.container_of(self._task.spec),
            task=self._task,
            node=image_spec.node_description(self._host.settings.node_name),
            read=read_included,
        )

    async def _interpret(self, description: InspectedContainer) -> Observed:
        self._restarts.note(description["State"])
        health = Health(description)
        self._health_interval = max(health.interval, MIN_HEALTH_INTERVAL) if health.command else 0
        if self._volume_report is None and self._task.spec.container is not None:
            with contextlib.suppress(SwarmError):  # The next inspection tries again.
                engine = await self._engine.require()
                self._volume_report = await self._volumes.report_found(
                    engine, description, self._spec
                )
        observed = replace(await super()._interpret(description), volumes=self._volume_report)
        if self._startup is not None:
            observed = self._startup.judge(observed, health)
        elif observed.state is State.RUNNING and not observed.healthy and not observed.unhealthy:
            observed = replace(observed, healthy=await self._has_passed_start_check(description))
        return observed

    @cached_property
    def _start_checks(self) -> StartChecks | None:
        check = specs.container_of(self._task.spec).healthcheck
        interval = check.start_interval.ToNanoseconds()
        period = check.start_period.ToNanoseconds()
        return StartChecks(interval / 1e9, period / 1e9) if interval and period else None

    async def _has_passed_start_check(self, description: Mapping[str, Any]) -> bool:
        engine = await self._engine.require()
        if self._start_checks is None or engine.version.has_start_interval:
            return False
        return await self._start_checks.have_passed(engine.api, description)

    async def fetch(self) -> None:
        await self._despite_outages(self._fetch, self._fetch)

    async def create(self) -> None:
        try:
            await self._despite_outages(self._create, self._recreate)
        except EngineError as error:
            if error.code != NOT_FOUND:
                raise
            await self._recreate()  # its image or a network has just been pruned

    async def _despite_outages(self, step: _Step, again: _Step) -> None:
        """Run ``step``, and retry with ``again`` whenever an engine outage interrupts it.

        :mod:`agent.tasks.silence` limits each wait for the engine. It cannot limit the attempts,
        because an engine that crashes on this request and returns at once is never silent for long.
        """
        for attempt in range(MAX_OUTAGES):
            if attempt == 0:
                await self._engine.started()
                await self._engine.require()
            else:
                await self._engine.up()
                step = again
            before = self._engine.state.value
            try:
                return await step()
            except UnavailableError:
                if not await self._has_failed_since(before):
                    raise
        raise ContainerLostError("the container engine kept failing while the task was prepared")

    async def _has_failed_since(self, before: EngineState) -> bool:
        state = self._engine.state
        return await state.until(lambda: state.value != before, NOTICE_SECONDS)

    async def _recreate(self) -> None:
        await self.remove()
        await self._fetch()
        await self._create()

    async def _fetch(self) -> None:
        engine = await self._engine.require()
        image_spec.check_supported(self._task, self._spec, engine.version)
        await check_offered(self._host.settings, self._task)
        await self._writers.wait()
        if reference.is_swarm_image(self._spec.image):
            image = reference.parse(self._spec.image)
            progress = FetchProgress(self._host.session, self._task.id)
            self._local_image = await self._host.images.fetch(image, progress.update)
        else:
            await engine.pull(self._spec.image, self._spec.pull_options.registry_auth)

    async def _create(self) -> None:
        engine = await self._engine.require()
        name = quote(self._local_image or self._spec.image, safe="/:@")
        image = await engine.api.call("GET", f"/images/{name}/json")
        await self._volumes.choose(engine, self._spec, image)
        network = await self._wiring.prepare(self._spec)
        if self._startup is not None:
            spec = self._spec
            check = self._health_command(image)
            settings = (*spec.command, *spec.args, *spec.env)
            hosts = own_hosts(self._task, check, spec.hosts, spec.hostname, settings)
            network = replace(network, hosts=(*network.hosts, *hosts))
        secrets = {}
        if self._spec.secrets or self._spec.configs:
            users, groups = await engine.id_maps()
            secrets = await asyncio.to_thread(
                self._secrets.write, self._spec, users, groups, engine.root
            )
        warnings = await self._create_container(engine, network, secrets)
        self._volume_report = await self._volumes.report_new(engine, self._id, self._spec)
        self.observed = Observed(
            state=State.CREATED,
            container_id=self._id,
            warnings=warnings,
            volumes=self._volume_report,
        )
        await self._wiring.add_networks(self._id, network)

    async def _create_container(
        self, engine: Adapter, network: image_spec.NetworkSettings, secrets: Mapping[str, Path]
    ) -> tuple[str, ...]:
        """Create the container with the chosen volumes, and return the warnings about it."""
        if engine.version.podman:
            for volume in image_spec.volume_requests(self._volumes.apply(self._spec)):
                await engine.api.call("POST", "/volumes/create", volume)
        request = self._request(engine.version, network, secrets)
        log_config = await engine.limit_log(image_spec.log_config(self._task))
        request["HostConfig"]["LogConfig"] = log_config.to_json()
        request["Labels"] |= self._volumes.labels
        if self._local_image:
            request["Image"] = self._local_image
        await self._kept.apply(engine, request)
        query = {"name": container_name(self._task)}
        answer = await engine.api.call(
            "POST", "/containers/create", request, query=query, timeout=CREATE_TIMEOUT
        )
        self._id = str(answer["Id"])
        return (*map(str, answer.get("Warnings") or ()), *self._kept.warnings)

    def _health_command(self, image: Mapping[str, Any]) -> list[str]:
        """Return the health check of the future container, which may be that of its image."""
        if test := self._spec.healthcheck.test:
            return check_command({"Healthcheck": {"Test": test}})
        return check_command(image.get("Config") or {})

    def _request(
        self,
        engine: EngineVersion,
        network: image_spec.NetworkSettings,
        secrets: Mapping[str, Path],
    ) -> dict[str, Any]:
        """Return the request that creates the container."""
        spec = self._volumes.apply(self._spec)
        return image_spec.container_request(
            self._task, spec, engine=engine, network=network, secrets=secrets
        )

    async def connect(self) -> None:
        """Do nothing, because the engine connects the container when it starts."""

    async def start(self) -> None:
        await self._engine.up()
        before = self._engine.state.value
        try:
            try:
                if self._kept.stop_waiting():
                    await self.remove()
                    await self._create()
                await self._start()
            except EngineError as error:
                if error.code != NOT_FOUND:
                    raise
                await self._recreate()  # it or a network was pruned while the task was ready
                await self._start()
        except EngineError as error:
            with contextlib.suppress(SwarmError):
                await self.observe()  # Read its exit code.
            reason = await self._wiring.explain(error)
            raise CommandError(f"starting container failed: {reason}", 127) from error
        except SwarmError as error:
            if isinstance(error, UnavailableError) and await self._has_failed_since(before):
                # There is nothing for silence.decide to weigh: the command may have run, or may run
                # without its networks, so no task can wait for this start or repeat it.
                raise ContainerLostError("the container engine failed during the start") from error
            observed = await self.observe()
            if observed is None or not observed.state.over:  # else it ended while being connected
                raise

    async def _start(self) -> None:
        # An earlier agent, with other settings, may have created the container.
        await check_offered(self._host.settings, self._task)
        if has_files_for_user(self._spec):
            await self._hand_over_files()
        await self._writers.check()
        with self._preparing_networks():
            async with self._wiring.starting(self._id, self._spec):
                await self._call("POST", "start", timeout=NO_TIMEOUT)

    async def _hand_over_files(self) -> None:
        engine = await self._engine.require()
        if reader := await find_reader(engine, self._id, self._spec):
            users, groups = await engine.id_maps()
            await asyncio.to_thread(self._secrets.hand_over, self._spec, reader, users, groups)

    def _preparing_networks(self) -> contextlib.AbstractContextManager[None]:
        wanted = (assigned.network for assigned in overlays(self._task))
        return self._host.networks.require().connector.preparing(wanted)

    async def resume(self) -> None:
        if isinstance(self._wiring, PodmanWiring):  # Docker keeps a running container's networks.
            await self._wiring.refresh()
        status = self._task.status
        is_known_run = (
            status.container and self.observed and status.container.pid == self.observed.pid
        )
        if not (status.state is TaskState.RUNNING and is_known_run):
            async with self._wiring.starting(self._id, self._spec):
                pass

    async def healthy(self) -> None:
        await self._follow(until_healthy=True)

    async def wait(self) -> None:
        await self._follow(until_healthy=False)

    async def is_gone(self) -> bool:
        engine = self._engine.last
        if engine is None or self.observed is None:
            return False
        return not await self._silence.note_run(engine.root, self.observed.pid)

    async def attend(self) -> None:
        try:
            await asyncio.get_running_loop().create_future()
        finally:
            self._restarts.end()

    def silences(
        self, is_monitored: Callable[[], bool] = lambda: False, *, holdups_only: bool = False
    ) -> AsyncGenerator[Holdup | Outage | None]:
        return self._silence.follow(is_monitored, holdups_only=holdups_only)

    def _expect_restarts(self) -> None:
        if not self._restarts.has_begun:
            needs = []
            if self._host.networks.running:
                needs = [self._preparing_networks(), self._wiring.expecting(self._id, self._spec)]
            self._restarts.begin(self._id, *needs)

    async def _follow(self, *, until_healthy: bool) -> None:
        self._expect_restarts()
        with self._engine.events(self._id) as events:
            while True:
                observed = await self._observe_run()
                if observed is None or observed.state.over:
                    break
                engine = await self._engine.up()
                await self._silence.note_run(engine.root, observed.pid)
                if observed.unhealthy or (observed.healthy and until_healthy):
                    return
                try:
                    await self._next_change(engine, events, until_healthy=until_healthy)
                except SwarmError:  # the next inspection reveals the cause
                    await asyncio.sleep(RETRY_SECONDS)
        await self.check_exit()

    async def _next_change(
        self, engine: Adapter, events: asyncio.Queue[Any], *, until_healthy: bool
    ) -> None:
        """Wait until the container's state or health may have changed."""
        seconds = None if self._startup is None else self._startup.seconds_until_check()
        if seconds is None and until_healthy and self._has_silent_start(engine.version):
            await asyncio.sleep(START_POLL)
            return
        changes = [engine.next_change(self._id, events, self._health_interval)]
        if engine.version.podman:
            changes.append(self._restarts.reconnected(self._id))
        if self._startup is None or seconds is None:
            await first_of(*changes)
        elif await first_of(asyncio.sleep(seconds), *changes) == 0:
            await self._startup.check(engine, self._id)

    async def _observe_run(self) -> Observed | None:
        """Inspect the container, and raise ContainerRestartedError if it has been restarted."""
        observed = await self.observe(patient=True)
        if observed and observed.state is State.EXITED and self._restarts.may_return:
            await self._restarts.wait_for_return(self._id)
            observed = await self.observe(patient=True)
        if observed and observed.state is State.RUNNING and self._restarts.take_restart():
            vars(self).pop("_start_checks", None)  # The checks must pass again.
            if self._startup is not None:
                self._startup.reset()
            if self._host.networks.running:
                await self._wiring.complete(self._id)
            raise ContainerRestartedError
        return observed

    def _has_silent_start(self, version: EngineVersion) -> bool:
        """Return whether the engine sends no event when the container first becomes healthy."""
        return version.podman or (self._start_checks is not None and not version.has_start_interval)

    async def stop(self, grace: float, before_signal: Callable[[], None] = lambda: None) -> None:
        if self._id and self._restarts.may_return:
            # The last observation may date from the middle of a restart.
            await self.observe(patient=True)
        await super().stop(grace, before_signal)

    async def disconnect(self) -> None:
        self._restarts.end()

    async def logs(self, options: LogOptions) -> AsyncIterator[Sequence[LogLine]]:
        """Yield the container's log lines, following across restarts of engine or container."""
        if not self._id:
            await self._find()
        last: tuple[int, ...] = ()  # seconds and nanoseconds of the last line
        while True:
            before = self._engine.state.value
            asked_at = time.time()
            known = last
            restarts = self._restarts.count.value
            try:
                batches = self._read_log(options)
                while lines := await self._next_lines(batches, patient=options.follow):
                    last = lines[-1].seconds, lines[-1].nanos
                    if known:  # skip the lines that were sent before the restart
                        yield [line for line in lines if (line.seconds, line.nanos) > known]
                    else:
                        yield lines
            except UnavailableError:
                if not options.follow:
                    raise
            if not options.follow or not await self._has_restarted(before, restarts):
                return
            await self._engine.up()
            if last or options.tail is not None:
                options = replace(options, tail=None, since=last[0] if last else asked_at)

    async def _next_lines(
        self, batches: AsyncIterator[Sequence[LogLine]], *, patient: bool
    ) -> Sequence[LogLine] | None:
        """Return the next batch or None. Fail in a holdup or outage, unless ``patient``."""
        if patient:
            return await anext(batches, None)
        engine = self._engine
        reading = asyncio.ensure_future(
            engine.busy.unless_busy(self._id, lambda: anext(batches, None))
        )
        if await first_of(reading, engine.state.until(lambda: engine.state.value.problem)) != 0:
            raise UnavailableError(engine.state.value.problem)
        return reading.result()

    async def _has_restarted(self, engine_state: EngineState, restarts: int | None) -> bool:
        """Return whether a log stream ended because of a restart, waiting until that is known."""
        state = self._engine.state
        count = self._restarts.count
        await first_of(
            state.until(lambda: state.value != engine_state),
            count.until(lambda: count.value is None or count.value != restarts),
        )
        return count.value is not None

    async def _read_log(self, options: LogOptions) -> AsyncIterator[Sequence[LogLine]]:
        engine = await self._engine.require()
        details = not engine.version.podman
        query = {
            "stdout": "1",
            "stderr": "1",
            "timestamps": "1",
            "details": str(int(details)),
            "follow": str(int(options.follow)),
            "tail": "all" if options.tail is None else str(options.tail),
            "since": f"{options.since:.9f}",
        }
        path = f"/containers/{self._id}/logs"
        tty = specs.container_of(self._task.spec).tty
        if tty and engine.version.podman:
            # Only frames delimit the parts of a line, and only Podman's own route always has them.
            path = f"/v4.0.0/libpod{path}"
            tty = False
        async with engine.plain.stream("GET", path, query=query) as content:
            async for lines in read_lines(content.iter_any(), tty=tty, details=details):
                yield lines

    async def exec(self, command: Command) -> CommandSession:
        return await execute(await self._engine.require(), self._id, command)

    async def remove(self) -> None:
        if not self._id and not self._pause_id:
            with contextlib.suppress(UnavailableError):
                await self._find()
        for container_id in filter(None, (self._id, self._pause_id)):
            await self._delete(container_id)
        self._id = self._pause_id = ""
        self.observed = None
        with contextlib.suppress(SwarmError):  # The search for strays also finds it.
            await remove_image(await self._engine.require(), self._task.id)
        await asyncio.to_thread(self._secrets.remove)
        # Stored data: before 0.2, each task's name resolution files were here.
        name_files = self._host.settings.state_dir / "tasks" / self._key
        await on_disk(shutil.rmtree, name_files, ignore_errors=True)
        await self._wiring.remove()

    async def _delete(self, container_id: str) -> None:
        """Delete a container, with those of its anonymous volumes that no later task needs."""
        engine = await self._engine.require()
        doomed = await self._volumes.doomed(engine, container_id)
        query = {"force": "1", "v": "0" if doomed is None else "1"}
        try:
            with self._engine.busy.watching(container_id):
                path = f"/containers/{container_id}"
                await self._engine.call("DELETE", path, query=query, timeout=CREATE_TIMEOUT)
        except EngineError as error:
            if error.code != NOT_FOUND:
                raise
        for name in doomed or ():
            await delete_volume(engine, name)
