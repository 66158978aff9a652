"""The processes of containers. They run and end whatever happens to the engine and the daemon."""

import asyncio
import math
import signal

from agent.linux.init_process import KILL_TIMEOUT, InitProcess, signal_number

NEVER = math.inf


class Container:
    """A container and its command. Times are those of the world's clock.

    Attributes:
        status: what the engine knows, which may lag behind the process.
        networks: its settings for each network, by name.
        endpoints: the engine's endpoints while it is connected, by network name.
    """

    def __init__(self, engine, container_id, task, request):
        self._engine = engine
        self._clock = engine.host.clock
        self.id = container_id
        self.task = task
        self.labels = request["Labels"]
        self.networks = dict(request["NetworkingConfig"]["EndpointsConfig"])
        self.endpoints = {}
        self.status = "created"
        self.pid = self.exit_code = 0
        self.is_signalled = self.is_unhealthy = False
        self.started_at = self.listens_at = self.ended_at = NEVER
        self.lock = asyncio.Lock()
        self.exit_noticed = asyncio.Event()
        self.sandbox = engine.root / "run/docker/netns" / container_id[:12]

    @property
    def is_alive(self):
        return self.started_at <= self._clock.now < self.ended_at

    @property
    def listens(self):
        return self.is_alive and self.listens_at <= self._clock.now

    def start(self, pid, startup_ms):
        self.status, self.pid = "running", pid
        self.started_at = self._clock.now
        self.listens_at = self._clock.now + startup_ms
        if self.task.job_iteration is not None:
            self._clock.after(self._engine.job_ms, lambda: self.end(0))

    def send_signal(self, number):
        self.is_signalled = True
        delay = 1 if number == signal.SIGKILL else self._engine.shutdown_ms
        self._clock.after(delay, lambda: self.end(128 + number))

    def fail_health_check(self):
        self.is_unhealthy = True
        self._engine.health_changed(self)

    def end(self, exit_code):
        if self.is_alive:
            self.ended_at, self.exit_code = self._clock.now, exit_code
            self._engine.process_ended(self)


class Process(InitProcess):
    """What the daemon and the keeper see of a container in ``/proc``."""

    def __init__(self, container):
        self._container = container

    @classmethod
    def open(cls, _, container_id):
        return cls.find(container_id)

    @classmethod
    def find(cls, container_id):
        container = asyncio.get_running_loop().host.engine.containers.get(container_id)
        return cls(container) if container is not None and container.is_alive else None

    @classmethod
    def is_gone(cls, _, container_id):
        return cls.find(container_id) is None

    def close(self):
        """There is no descriptor."""

    def open_pidfd(self):
        """There is none, so the process is polled."""

    def has_ended(self):
        return not self._container.is_alive

    def send_signal(self, number):
        """Send a signal as the keeper does."""
        if number != signal.SIGKILL:
            asyncio.get_running_loop().host.agent.world.rules.keeper_stops(self._container)
        self._container.send_signal(number)

    async def stop(self, stop_signal, grace):
        now = asyncio.get_running_loop().time
        for number, seconds in (signal_number(stop_signal), grace), (signal.SIGKILL, KILL_TIMEOUT):
            if number:  # The null signal is not delivered.
                self._container.send_signal(number)
            deadline = now() + seconds
            while now() < deadline and not self.has_ended():  # noqa: ASYNC110
                await asyncio.sleep(0.1)
        return self.has_ended()


def empty_namespaces(paths):
    containers = asyncio.get_running_loop().host.engine.containers.values()
    return set(paths) - {str(each.sandbox) for each in containers if each.is_alive}


def listening_versions(netns, _=()):
    containers = asyncio.get_running_loop().host.engine.containers.values()
    return {4 for container in containers if container.listens and str(container.sandbox) == netns}
