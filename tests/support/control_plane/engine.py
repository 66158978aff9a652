"""A model of dockerd: its API, its events, and its calls to the product's network driver.

Like dockerd, it holds a container's lock while it calls the driver. So it neither reports an exit
nor answers an inspection before the driver has answered ``Leave``, or has been given up on. It
also holds that lock while it mounts and unmounts the container's volumes.
"""

import asyncio
import contextlib
import itertools
import json
import os
import random
import signal
import stat
from datetime import UTC, datetime

from support.control_plane.containers import NEVER, Container, Run
from support.control_plane.hosts import Responsiveness, Thread, call_in
from support.managers.cluster import EPOCH_NS
from swarm.contract import TASK_LABEL
from swarm.docker.client import EngineError
from swarm.errors import SwarmError, UnavailableError

DRIVER_RETRIES = (1, 2, 4, 8)
"""Seconds between dockerd's attempts to reach a driver that does not listen."""

_CONFIG = {"Healthcheck": {"Test": ["CMD", "check"], "Retries": 3}}
_INFO = {
    "ServerVersion": "28.5.0",
    "DockerRootDir": "/var/lib/docker",
    "Swarm": {"LocalNodeState": "inactive"},
}


class Dockerd:
    """The engine of one host.

    Attributes:
        calls: how slow and unreliable its API is.
        driver: the daemon's thread and the driver's handlers, or None while no daemon listens.
        shutdown_ms: how long a command needs to exit after its stop signal.
        slowest_startup_ms: how long a command may need until it listens.
        first_check_ms: how long a command needs to pass its health check.
        job_ms: how long a job's command runs.
        blocks: for the name of a service and a step, the event that its next container waits for.
        delays: likewise, the seconds that its next container spends in a step.
        blocked: the tasks whose containers have met such a block.
        joins_before_mount: it connects a container before it mounts the volumes, and creates the
            namespace afterwards, as Docker 20.10 does. Docker 28 mounts them first.
    """

    def __init__(self, world, host):
        self.world = world
        self.host = host
        self.rng = random.Random(world.rng.random())
        self.calls = Responsiveness(host.clock, self.rng)
        self.thread = Thread(host, "dockerd")
        self.root = host.directory
        self.socket = self.root / "docker.sock"
        self.containers = {}
        self.networks = {}
        self.driver = None
        self.blocks, self.delays, self.blocked = {}, {}, []
        self.joins_before_mount = random.Random(f"{world.seed} {host.name}").random() < 0.5
        self.shutdown_ms, self.slowest_startup_ms = 300, 0
        self.first_check_ms, self.job_ms = 0, 300
        self._pids = itertools.count(100)
        self._events = []
        self._subscribers = {}
        self._links = {}
        self._driver_calls = {}
        (self.root / "run/docker/netns").mkdir(parents=True)
        os.mknod(self.socket, stat.S_IFSOCK | 0o600)

    # The API

    async def request(self, method, path, body, query):
        """Serve a request in the engine's thread."""
        await self.calls.wait()
        if not self.calls.fails():
            return await self._route(method, path, body, query or {})
        failure = self.rng.choice(("refusal", "lost request", "lost answer"))
        self.world.journal.info("ENGINE FAILS", how=failure, method=method, path=path)
        if failure == "refusal":
            raise EngineError(500, "simulated failure")
        if failure == "lost answer":
            with contextlib.suppress(EngineError):
                await self._route(method, path, body, query or {})
        raise UnavailableError("the container engine is not available: connection reset")

    async def _route(self, method, path, body, query):
        match method, *path[1:].split("/"):
            case "GET", "_ping" | "plugins":
                return []
            case "GET", "version":
                return {"ApiVersion": "1.51", "Version": _INFO["ServerVersion"]}
            case "GET", "info":
                return _INFO
            case "GET", "images", _, *_, "json":
                return {}
            case _, "images", *_:
                return []
            case "GET", "volumes":
                return {"Volumes": []}
            case "GET", "volumes", name:
                return {"Name": name, "Driver": "local", "Mountpoint": f"/volumes/{name}"}
            case "GET", "events":
                return self._logged(json.loads(query["filters"]), float(query["since"]))
            case _, "networks", *words:
                return self._route_network(method, words, body)
            case "GET", "containers", "json":
                return self._list(json.loads(query.get("filters", "{}")), has_all="all" in query)
            case "POST", "containers", "create":
                return await self._create(body, query["name"])
            case _, "containers", container_id, *action:
                if container_id not in self.containers:
                    raise EngineError(404, f"No such container: {container_id}")
                act = {"json": self._inspect, "start": self._start, "stop": self._stop}
                handle = act[action[0]] if action else self._remove
                return await handle(self.containers[container_id], query)
        raise AssertionError(f"the engine's model lacks {method} {path}")

    def _route_network(self, method, words, body):
        match method, *words:
            case ("GET",):
                return list(self.networks.values())
            case "GET", "bridge":
                return {"Created": _timestamp(0)}
            case "POST", "create":
                if body["Name"] in self.networks:
                    raise EngineError(409, f"network with name {body['Name']} already exists")
                self.networks[body["Name"]] = {**body, "Id": body["Name"]}
                self._log("network", "create", body["Name"])
                return {"Id": body["Name"]}
            case _, name, *_ if name not in self.networks:
                raise EngineError(404, f"network {name} not found")
            case "GET", name:
                return {"Containers": self._members(name)}
            case "POST", name, "connect":
                container = self.containers[body["Container"]]
                if container.status != "created":
                    raise EngineError(403, "the container is not one that can be connected")
                container.networks[name] = body["EndpointConfig"]
                return None
            case "DELETE", name:
                if self._members(name):
                    raise EngineError(403, f"network {name} has active endpoints")
                del self.networks[name]
                self._log("network", "destroy", name)
                return None
        raise AssertionError(f"the engine's model lacks {method} /networks/{words}")

    def _members(self, name):
        connected = (each for each in self.containers.values() if name in each.endpoints)
        return {each.id: {"EndpointID": each.endpoints[name]["EndpointID"]} for each in connected}

    def _list(self, filters, *, has_all):
        labels = dict(label.split("=") for label in filters.get("label", ())).items()
        return [
            {"Id": each.id, "Labels": each.labels, "Names": [f"/{each.name}"], "State": each.status}
            for each in self.containers.values()
            if labels <= each.labels.items() and each.status in filters.get("status", [each.status])
            if each.id in filters.get("id", [each.id])
            if _health(each) in filters.get("health", [_health(each)])
            if has_all or "status" in filters or each.status == "running"
        ]

    async def _pass(self, step, task):
        """Hang if a step is blocked or slow for a task's service. Only one container is hit."""
        if release := self.blocks.pop((task.service_annotations.name, step), None):
            self.world.journal.info("BLOCKED", step=step, task=task.id)
            self.blocked.append(task)
            await release.wait()
        if seconds := self.delays.pop((task.service_annotations.name, step), None):
            self.world.journal.info("SLOW", step=step, task=task.id, seconds=seconds)
            await asyncio.sleep(seconds)

    async def copy_from(self, container):
        """Hold a running container's lock, as ``docker cp`` does."""
        async with container.lock:
            await self._pass("copy", container.task)

    async def _create(self, request, name):
        task = self.world.rules.tasks[request["Labels"][TASK_LABEL]]
        await self._pass("create", task)
        if any(each.name == name for each in self.containers.values()):
            raise EngineError(409, f"the container name {name} is already in use")
        container = Container(self, self.rng.randbytes(32).hex(), task, request)
        container.name = name
        self.containers[container.id] = container
        self._log("container", "create", container.id)
        return {"Id": container.id}

    async def _inspect(self, container, _):
        async with container.lock:
            is_running, run = container.status == "running", container.run
            state = {
                "Status": container.status,
                "Pid": run.pid if is_running else 0,
                "ExitCode": 0 if is_running else 128 if container.error else run.exit_code,
                "Error": container.error,
                "StartedAt": _timestamp(run.started_at),
                "FinishedAt": _timestamp(_finished_at(container)),
                "Health": {
                    "Status": _health(container),
                    "FailingStreak": 3 if run.health == "unhealthy" else 0,
                },
            }
            settings = {"Networks": dict(container.networks)}
            return {
                "Id": container.id,
                "State": state,
                "Config": _CONFIG,
                "NetworkSettings": settings,
            }

    async def _start(self, container, _):
        async with container.lock:
            assert container.status != "exited", "the daemon starts a task's container again"
            await self._run(container)

    async def restart(self, container, grace=10):
        """Do what ``docker restart`` does, and return its error message, if any."""
        self.world.journal.info("RESTART", task=container.task.id)
        await self._stop(container, {"t": grace})
        try:
            async with container.lock:
                await self._run(container)
        except EngineError as error:
            self.world.journal.info("RESTART FAILS", task=container.task.id, reason=str(error))
            return str(error)
        self._log("container", "restart", container.id)
        return ""

    async def _run(self, container):
        """Start a new run, unless there is one. The caller holds the container's lock."""
        if container.status == "running":
            return
        if container.id not in self.containers or container.networks.keys() - self.networks:
            raise EngineError(404, "the container or one of its networks is gone")
        if container.is_being_removed:
            raise EngineError(409, "container is marked for removal and cannot be started")
        run = Run(self, container, len(container.runs))
        try:
            if self.joins_before_mount:
                for name in container.networks:
                    await self._connect(container, name, run.sandbox)
            await self._pass("mount", container.task)
            run.sandbox.symlink_to("/proc/self/ns/net")  # it is opened, and never entered
            for name in container.networks:
                if not self.joins_before_mount:
                    await self._connect(container, name, run.sandbox)
                self._links[container.endpoints[name]["EndpointID"]] = str(run.sandbox)
        except SwarmError as error:
            await self._disconnect(container, run.sandbox)
            container.error = str(error)
            raise EngineError(500, str(error)) from error
        container.start(run, next(self._pids), self.rng.randint(0, self.slowest_startup_ms))
        self.world.journal.info("PROCESS STARTS", task=container.task.id)
        self._log("container", "start", container.id)
        self.world.rules.started(container)

    async def _stop(self, container, query):
        async with container.lock:
            if container.status != "running":
                return
            run = container.run
        for number, seconds in (signal.SIGTERM, int(query["t"])), (signal.SIGKILL, None):
            async with container.lock:
                if run.exit_noticed.is_set():
                    break
            self._log("container", "kill", container.id)
            run.send_signal(number)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await run.exit_noticed.wait()
                break
        self._log("container", "stop", container.id)

    async def _remove(self, container, _):
        async with container.lock:  # a start is completed first
            container.is_being_removed = True
            await self._pass("remove", container.task)
            container.run.send_signal(signal.SIGKILL)
        if container.status == "running":
            await container.run.exit_noticed.wait()
        self.containers.pop(container.id, None)
        self._log("container", "destroy", container.id)

    def health_changed(self, container):
        self.world.journal.info(container.run.health.upper(), task=container.task.id)
        self._log("container", f"health_status: {container.run.health}", container.id)

    def process_ended(self, container):
        self.world.journal.info("PROCESS ENDS", task=container.task.id)
        self.world.after(0, self.thread.spawn, self._handle_exit(container))

    async def _handle_exit(self, container):
        await self._pass("notice", container.task)
        async with container.lock:
            await self._pass("log", container.task)
            await self._disconnect(container, container.run.sandbox)
            await self._pass("unmount", container.task)
            container.status = "exited"
        self._log("container", "die", container.id)
        container.run.exit_noticed.set()

    # Events

    def _log(self, kind, action, actor, **attributes):
        event = {"Type": kind, "Action": action, "Actor": {"ID": actor, "Attributes": attributes}}
        self._events.append((self.world.now() / 1e9, event))
        for queue, thread in self._subscribers.items():
            self.world.after(0.001, thread.run, queue.put_nowait, event)

    def _logged(self, filters, since):
        return [
            json.dumps(event)
            for time, event in self._events
            if round(time, 3) >= round(since, 3)
            if event["Actor"]["ID"] in filters["container"] and event["Action"] in filters["event"]
        ]

    async def events(self, since):
        """Yield events in the subscriber's thread."""
        queue = asyncio.Queue()
        for time, event in self._events:
            if time >= since:
                queue.put_nowait(event)
        self._subscribers[queue] = asyncio.get_running_loop()
        try:
            while True:
                yield await queue.get()
        finally:
            del self._subscribers[queue]

    # The network driver

    async def _connect(self, container, name, sandbox):
        settings, ipam = container.networks[name], self.networks[name]["IPAM"]
        mac = f"02:{self.rng.randbytes(5).hex(':')}"
        endpoint = {
            "NetworkID": name,
            "EndpointID": self.rng.randbytes(32).hex(),
            "PoolID": f"{ipam['Options']['network']}/{ipam['Config'][0]['Subnet']}",
            "Address": settings["IPAMConfig"]["IPv4Address"],
        }
        options = {"com.docker.network.endpoint.macaddress": mac}
        leased = await self._call("IpamDriver.RequestAddress", endpoint, Options=options)
        container.endpoints[name] = endpoint
        interface = {"MacAddress": mac, "Address": leased["Address"]}
        options = settings["DriverOpts"]
        await self._call(
            "NetworkDriver.CreateEndpoint", endpoint, Interface=interface, Options=options
        )
        key = f"/{sandbox.relative_to(self.root)}"
        await self._call("NetworkDriver.Join", endpoint, SandboxKey=key)
        self._log("network", "connect", name, container=container.id)

    async def _disconnect(self, container, sandbox):
        for name, endpoint in tuple(container.endpoints.items()):
            with contextlib.suppress(SwarmError):
                await self._call("NetworkDriver.Leave", endpoint)
            self._links.pop(endpoint["EndpointID"], None)
            del container.endpoints[name]
            self._log("network", "disconnect", name, container=container.id)
            for call in "NetworkDriver.DeleteEndpoint", "IpamDriver.ReleaseAddress":
                with contextlib.suppress(SwarmError):
                    await self._call(call, endpoint)
        sandbox.unlink(missing_ok=True)
        self.host.kernel.namespace_removed()

    async def await_link(self, netns, _):
        """Wait, in the daemon's thread, until the engine has moved an interface to a container."""
        pause = 0.005
        while netns not in self._links.values():
            await asyncio.sleep(pause)
            pause *= 2
        return "eth0"

    async def _call(self, name, endpoint, **fields):
        for pause in (*DRIVER_RETRIES, 0):
            if self.driver is not None:
                thread, handlers = self.driver
                answer = call_in(thread, handlers[name], {**endpoint, **fields})
                self._driver_calls[answer] = None
                try:
                    with contextlib.suppress(ConnectionError):
                        return await answer
                finally:
                    del self._driver_calls[answer]
            await asyncio.sleep(pause)
        raise UnavailableError("dial unix /run/docker/plugins/overswarm.sock: connection refused")

    def driver_closed(self):
        """End the calls to a driver whose daemon no longer serves them."""
        self.driver = None
        for answer in self._driver_calls:
            if not answer.done():
                answer.set_exception(ConnectionError())
        self.world.after(0, self.thread.turn)


def _health(container):
    """Return the health that Docker shows. It calls a container unhealthy once it has exited."""
    return "unhealthy" if container.status == "exited" else container.run.health


def _finished_at(container):
    """Return the last exit that the engine knows of. A restart does not reset it."""
    noticed = (run.ended_at for run in container.runs if run.exit_noticed.is_set())
    return max(noticed, default=NEVER)


def _timestamp(milliseconds):
    if milliseconds == NEVER:
        return "0001-01-01T00:00:00Z"
    return datetime.fromtimestamp(EPOCH_NS / 1e9 + milliseconds / 1000, UTC).isoformat()
