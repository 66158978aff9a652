"""Tasks that run an image, through the container engine of this host (Docker or Podman).

An engine starts a command together with its network namespace, so there would be no time to connect it. Each task on our
networks therefore has a second container, which only holds the namespace. It exists and is connected before the first starts.
"""

from __future__ import annotations

import asyncio
import contextlib
import io
import json
import shutil
import socket
import struct
import tarfile
from collections.abc import AsyncIterator, Collection, Iterator, Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any, Final

import structlog

from agent.engines.detect import find_engine
from agent.runtime.logs import LogEntry
from agent.runtime.spec import CommandError, State
from agent.tasks import image_spec
from agent.tasks.container import LogOptions, Observed
from agent.tasks.images import Images
from agent.tasks.secrets import TaskFiles
from agent.tasks.spec import NODE_LABEL, TASK_LABEL, task_name, workload_id
from swarm.docker.client import Engine, EngineError
from swarm.docker.frames import read_log
from swarm.errors import HostError, PreconditionError, UnavailableError
from swarm.linux.netns import NetnsDirectory
from swarm.model import PortConfig, PortProtocol, PublishMode, Task

PAUSE_IMAGE: Final = "overswarm/pause:1"
PAUSE_PROGRAM: Final = Path("/usr/bin/catatonit")
"""A static program that can wait for ever. It is all that the image for network namespaces has."""

NOT_FOUND: Final = 404
RETRY_SECONDS: Final = 1.0
CREATE_TIMEOUT: Final = 300.0
"""Seconds to create, start or remove a container. A busy engine that copies large images is slow."""

STOP_TIMEOUT: Final = 30.0
"""Seconds that an engine may take to stop a container, in addition to the grace period."""

MIN_HEALTH_INTERVAL: Final = 1.0
DEFAULT_HEALTH_INTERVAL: Final = 30.0

NO_ENGINE: Final = (
    "this node cannot run images: it has no container engine. Install Docker or Podman"
)

_STATES: Final = {
    "created": State.CREATED,
    "configured": State.CREATED,
    "exited": State.EXITED,
    "stopped": State.EXITED,
    "dead": State.DEAD,
}

log = structlog.get_logger(component="tasks")


class ImageHost:
    """What the containers of this host share."""

    def __init__(self, settings: Images) -> None:
        self.namespaces = NetnsDirectory(settings.run_dir / "task-netns")
        self.files = settings.state_dir / "tasks"
        self.hostname = settings.hostname
        self.settings = settings
        self._node_id = settings.node_id
        self._chosen = settings.engine
        self._engines: dict[Path, Engine] = {}
        self._podman: dict[Path, bool] = {}
        self._importing = asyncio.Lock()

    async def close(self) -> None:
        for engine in self._engines.values():
            await engine.close()

    def engine(self) -> Engine:
        """Return the engine of this host.

        Raises:
            UnavailableError: there is none now.
        """
        path = find_engine(self._chosen)
        if path is None:
            raise UnavailableError(NO_ENGINE)
        if path not in self._engines:
            self._engines[path] = Engine(path)
        return self._engines[path]

    def container(self, task: Task) -> ImageContainer:
        return ImageContainer(self, task)

    async def task_ids(self) -> Collection[str]:
        found = await self.containers(f"{NODE_LABEL}={self._node_id}")
        return {each["Labels"].get(TASK_LABEL, "") for each in found}

    async def containers(self, label: str) -> list[dict[str, Any]]:
        """Return the containers with a label, running or not."""
        query = {"all": "1", "filters": json.dumps({"label": [label]})}
        found: list[dict[str, Any]] = await self.engine().call(
            "GET", "/containers/json", query=query
        )
        return found

    async def is_podman(self) -> bool:
        engine = self.engine()
        if engine.path not in self._podman:
            found = await engine.call("GET", "/version")
            names = [each["Name"] for each in found.get("Components") or ()]
            self._podman[engine.path] = "Podman Engine" in names
        return self._podman[engine.path]

    async def pause_image(self) -> str:
        """Return the image of containers that hold a network namespace; create it if necessary."""
        engine = self.engine()
        async with self._importing:
            with contextlib.suppress(EngineError):
                await engine.call("GET", f"/images/{PAUSE_IMAGE}/json")
                return PAUSE_IMAGE
            content = await asyncio.to_thread(_pause_archive)
            answer = await engine.call("POST", "/images/create", content, query={"fromSrc": "-"})
            repository, _, tag = PAUSE_IMAGE.partition(":")
            # Podman ignores the name in an import.
            await engine.call(
                "POST", f"/images/{answer['status']}/tag", query={"repo": repository, "tag": tag}
            )
        return PAUSE_IMAGE


def _pause_archive() -> bytes:
    content = io.BytesIO()
    try:
        with tarfile.open(fileobj=content, mode="w") as archive:
            archive.add(PAUSE_PROGRAM, "pause")
    except OSError as error:
        raise HostError(
            f"cannot read {PAUSE_PROGRAM}: {error.strerror}. Install catatonit."
        ) from error
    return content.getvalue()


class ImageContainer:
    """See :class:`agent.tasks.container.TaskContainer`."""

    def __init__(self, host: ImageHost, task: Task) -> None:
        self.observed: Observed | None = None
        self._host = host
        self._task = task
        self._key = workload_id(task.id)
        self._id = ""  # of the container in the engine
        self._network_id = ""
        self._files = host.files / self._key
        self._secrets = TaskFiles(
            host.settings.run_dir,
            self._key,
            host.settings.session.file if host.settings.session else host.settings.read_file,
        )
        self._has_health_check = False
        self._health_interval = DEFAULT_HEALTH_INTERVAL

    @property
    def grace(self) -> float | None:
        spec = image_spec.container_spec(self._task, self._host.hostname)
        return (
            spec.stop_grace_period.ToNanoseconds() / 1e9
            if spec.HasField("stop_grace_period")
            else None
        )

    @property
    def name_servers(self) -> tuple[str, ...]:
        spec = image_spec.container_spec(self._task, self._host.hostname)
        return tuple(spec.dns_config.nameservers)

    async def observe(self) -> Observed | None:
        if not self._id and not self._network_id:
            await self._find()
        if not self._id:
            self.observed = self._leftover if self._network_id else None
            return self.observed
        try:
            found = await self._call("GET", "json")
        except EngineError as error:
            if error.code != NOT_FOUND:
                raise
            self.observed = self._leftover  # somebody has removed it
            return self.observed
        self._read_health_check(found["Config"])
        self.observed = _observed(found)
        return self.observed

    @property
    def _leftover(self) -> Observed:
        """What remains when the container was never created, or is gone."""
        started = self.observed is not None and self.observed.state is not State.CREATED
        return Observed(
            state=State.DEAD if started else State.CREATED,
            container_id=self._id,
            message="the container was removed" if started else "",
        )

    async def _find(self) -> None:
        """Look for containers that an earlier agent created."""
        for found in await self._host.containers(f"{TASK_LABEL}={self._task.id}"):
            if image_spec.NETWORK_LABEL in found["Labels"]:
                self._network_id = found["Id"]
            else:
                self._id = found["Id"]

    def _read_health_check(self, config: Mapping[str, Any]) -> None:
        check = config.get("Healthcheck") or {}
        self._has_health_check = bool(check.get("Test")) and check["Test"] != ["NONE"]
        interval = check.get("Interval", 0) / 1e9 or DEFAULT_HEALTH_INTERVAL
        self._health_interval = max(interval, MIN_HEALTH_INTERVAL)

    async def fetch(self) -> None:
        """Pull the image, so that a tag means its newest version. If that fails, an older one will do."""
        spec = image_spec.container_spec(self._task, self._host.hostname)
        engine, image = self._host.engine(), spec.image
        if ("@" in image or image.startswith("sha256:")) and await self._has_image(image):
            return
        if ":" not in image.rpartition("/")[2] and "@" not in image:
            image += ":latest"  # without a tag, the engine pulls all
        password = spec.pull_options.registry_auth
        reason = ""
        try:
            async with engine.stream(
                "POST",
                "/images/create",
                query={"fromImage": image},
                headers={"X-Registry-Auth": password} if password else None,
            ) as progress:
                async for line in progress:
                    reason = (line.strip() and json.loads(line).get("error")) or reason
        except EngineError as error:
            reason = str(error)
        if not reason:
            return
        if not await self._has_image(image):
            raise PreconditionError(f"cannot pull the image {image}: {reason}")
        log.warning("image.not_updated", image=image, reason=reason)

    async def _has_image(self, image: str) -> bool:
        try:
            await self._host.engine().call("GET", f"/images/{image}/json")
        except EngineError:
            return False
        return True

    async def prepare(self) -> str:
        if not self._task.networks:
            return ""
        spec = image_spec.container_spec(self._task, self._host.hostname)
        request = image_spec.network_request(self._task, spec, await self._host.pause_image())
        self._network_id = await self._create(f"{task_name(self._task)}.network", request)
        engine = self._host.engine()
        path = f"/containers/{self._network_id}/start"
        await engine.call("POST", path, timeout=CREATE_TIMEOUT)
        found = await engine.call("GET", f"/containers/{self._network_id}/json")
        # The engine may have mounts and process ids of its own.
        source = f"/proc/{_server_pid(engine.path)}/root/proc/{found['State']['Pid']}/ns/net"
        await asyncio.to_thread(self._host.namespaces.keep, self._key, source)
        return str(self._host.namespaces.path(self._key))

    async def create(self, addresses: Sequence[str]) -> None:
        spec = image_spec.container_spec(self._task, self._host.hostname)
        if self._network_id:
            self._files.mkdir(parents=True, exist_ok=True)
            for name, text in image_spec.name_files(self._task, spec, addresses).items():
                (self._files / name).write_text(text, encoding="utf-8")
        request = image_spec.container_request(
            self._task,
            spec,
            network=self._network_id,
            files=self._files if self._network_id else None,
            secrets=await asyncio.to_thread(self._secrets.write, spec),
        )
        if self._network_id and await self._host.is_podman():
            # Docker takes the host name of the other container, and refuses one here.
            request["Hostname"] = image_spec.hostname(self._task, spec)
        self._id = await self._create(task_name(self._task), request)
        self.observed = Observed(state=State.CREATED, container_id=self._id)

    async def _create(self, name: str, request: Mapping[str, Any]) -> str:
        engine = self._host.engine()
        answer = await engine.call(
            "POST", "/containers/create", request, query={"name": name}, timeout=CREATE_TIMEOUT
        )
        return str(answer["Id"])

    async def start(self) -> None:
        try:
            await self._call("POST", "start", timeout=CREATE_TIMEOUT)
        except EngineError as error:
            raise CommandError(f"starting container failed: {error}", 127) from error

    async def wait(self) -> None:
        while True:
            try:
                observed = await self.observe()
                if observed is None or observed.state.over or observed.unhealthy:
                    return
                limit = self._health_interval if self._has_health_check else None
                await self._call("POST", "wait", timeout=limit or 0)
            except UnavailableError:
                # The health has to be checked again, or the engine restarts. Then it knows later what has happened.
                await asyncio.sleep(RETRY_SECONDS)

    async def stop(self, grace: float) -> None:
        if not self._id:
            return
        seconds = max(round(grace), 0)
        while self.observed is None or not self.observed.state.over:
            try:
                query = {"t": str(seconds)}
                await self._call("POST", "stop", query=query, timeout=seconds + STOP_TIMEOUT)
                await self.observe()
            except UnavailableError:
                await asyncio.sleep(RETRY_SECONDS)  # the engine restarts; its containers may go on
            except EngineError as error:
                if error.code != NOT_FOUND:
                    raise
                return

    async def disconnect(self) -> None:
        if not self._network_id:
            return
        path = f"/containers/{self._network_id}/kill"  # Podman does not remove it before the other
        with contextlib.suppress(EngineError):  # it has ended already
            await self._host.engine().call("POST", path)

    async def logs(self, options: LogOptions) -> AsyncIterator[LogEntry]:
        if not self._id:
            await self._find()
        spec = image_spec.container_spec(self._task, self._host.hostname)
        query = {
            "stdout": "1",
            "stderr": "1",
            "timestamps": "1",
            "follow": str(int(options.follow)),
            "tail": "all" if options.tail is None else str(options.tail),
            "since": f"{options.since:.9f}",
        }
        path = f"/containers/{self._id}/logs"
        async with self._host.engine().stream("GET", path, query=query) as content:
            async for stream, line in read_log(content, tty=spec.tty):
                time, _, text = line.partition(b" ")
                yield LogEntry(stream=stream, at=_seconds(time), data=text)

    async def remove(self) -> None:
        if not self._id and not self._network_id:
            with contextlib.suppress(UnavailableError):
                await self._find()
        for container_id in filter(None, (self._id, self._network_id)):
            try:
                await self._host.engine().call(
                    "DELETE",
                    f"/containers/{container_id}",
                    query={"force": "1", "v": "1"},
                    timeout=CREATE_TIMEOUT,
                )
            except EngineError as error:
                if error.code != NOT_FOUND:
                    raise
        self._id = self._network_id = ""
        self.observed = None
        await asyncio.to_thread(self._host.namespaces.remove, self._key)
        await asyncio.to_thread(shutil.rmtree, self._files, ignore_errors=True)
        await asyncio.to_thread(self._secrets.remove)

    async def _call(self, method: str, action: str, **options: Any) -> Any:
        path = f"/containers/{self._id}/{action}"
        return await self._host.engine().call(method, path, **options)


def _seconds(time: bytes) -> float:
    """Parse the time of a log line; datetime knows only microseconds."""
    whole, _, fraction = time.decode("ascii", "replace").removesuffix("Z").partition(".")
    try:
        return datetime.fromisoformat(f"{whole}+00:00").timestamp() + float(f"0.{fraction or 0}")
    except ValueError as error:
        raise HostError(f"the engine wrote a log line without a time: {time!r:.40}") from error


def _observed(found: Mapping[str, Any]) -> Observed:
    """Read the engine's description of a container."""
    state = found["State"]
    code = state["ExitCode"]
    message = state.get("Error") or ""
    if state.get("OOMKilled"):
        message = f"task: non-zero exit ({code}): out of memory"
    health = (state.get("Health") or {}).get("Status") or "none"
    over = _STATES.get(state["Status"], State.RUNNING).over
    return Observed(
        state=_STATES.get(state["Status"], State.RUNNING),
        container_id=found["Id"],
        pid=state["Pid"],
        exit_code=code if over else None,
        message=message,
        healthy=health in {"none", "healthy"},
        unhealthy=health == "unhealthy",
        ports=tuple(_ports(found["NetworkSettings"].get("Ports") or {})),
    )


def _ports(bindings: Mapping[str, Any]) -> Iterator[PortConfig]:
    """Yield the ports that the engine publishes; one for IPv4 and IPv6 together."""
    for target, hosts in bindings.items():
        number, _, protocol = target.partition("/")
        for published in {each["HostPort"] for each in hosts or ()}:
            yield PortConfig(
                protocol=PortProtocol[protocol.upper()],
                target_port=int(number),
                published_port=int(published),
                publish_mode=PublishMode.HOST,
            )


def _server_pid(path: Path) -> int:
    """Return the process that serves a Unix socket."""
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(str(path))
        credentials = client.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
    return int(struct.unpack("3i", credentials)[0])
