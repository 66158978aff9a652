"""The processes of containers. They run and end whatever happens to the engine and the daemon."""

import asyncio
import math
import signal

from agent.linux.init_process import KILL_TIMEOUT, InitProcess, signal_number

NEVER = math.inf


class Run:
    """One run of a container's command. Times are those of the world's clock.

    Attributes:
        sandbox: the path of its network namespace.
        healthy_at, unhealthy_at: when its health check first passes, and when it has failed.
    """

    def __init__(self, engine, container, number):
        self._engine = engine
        self._clock = engine.host.clock
        self._container = container
        self.pid = self.exit_code = 0
        self.is_signalled = False
        self.started_at = self.listens_at = self.ended_at = NEVER
        self.healthy_at = self.unhealthy_at = NEVER
        self.exit_noticed = asyncio.Event()
        self.sandbox = engine.root / "run/docker/netns" / f"{container.id[:10]}{number:02x}"

    @property
    def is_alive(self):
        return self.started_at <= self._clock.now < self.ended_at

    @property
    def listens(self):
        return self.is_alive and self.listens_at <= self._clock.now

    @property
    def health(self):
        if self.unhealthy_at <= self._clock.now:
            return "unhealthy"
        return "healthy" if self.healthy_at <= self._clock.now else "starting"

    @property
    def has_crashed(self):
        return self.ended_at != NEVER and self.exit_code != 0 and not self.is_signalled

    def start(self, pid, startup_ms):
        engine, now = self._engine, self._clock.now
        self.pid, self.started_at = pid, now
        self.listens_at, self.healthy_at = now + startup_ms, now + engine.first_check_ms
        if engine.first_check_ms:
            self._clock.after(engine.first_check_ms, self._report_health)
        if self._container.task.job_iteration is not None:
            self._clock.after(engine.job_ms, lambda: self.end(0))

    def send_signal(self, number):
        self.is_signalled |= self.ended_at == NEVER
        delay = 1 if number == signal.SIGKILL else self._engine.shutdown_ms
        self._clock.after(delay, lambda: self.end(128 + number))

    def fail_health_check(self):
        self.unhealthy_at = self._clock.now
        self._report_health()

    def _report_health(self):
        if self.is_alive:
            self._engine.health_changed(self._container)

    def end(self, exit_code):
        if self.is_alive:
            self.ended_at, self.exit_code = self._clock.now, exit_code
            self._engine.process_ended(self._container)


class Container:
    """A container of a task.

    Attributes:
        status: what the engine knows, which may lag behind the process.
        error: why its last start has failed.
        networks: its settings for each network, by name.
        endpoints: the engine's endpoints while it is connected, by network name.
        runs: those that have started, the oldest first.
        run: the latest run. In a new container, it has not started.
    """

    def __init__(self, engine, container_id, task, request):
        self.id = container_id
        self.task = task
        self.labels = request["Labels"]
        self.networks = dict(request["NetworkingConfig"]["EndpointsConfig"])
        self.endpoints = {}
        self.status, self.error = "created", ""
        self.is_being_removed = False
        self.lock = asyncio.Lock()
        self.runs = []
        self.run = Run(engine, self, 0)

    @property
    def is_alive(self):
        return self.run.is_alive

    @property
    def is_healthy(self):
        return self.is_alive and self.run.health == "healthy"

    def start(self, run, pid, startup_ms):
        self.status, self.error, self.run = "running", "", run
        self.runs.append(run)
        run.start(pid, startup_ms)

    def fail_health_check(self):
        self.run.fail_health_check()

    def end(self, exit_code):
        self.run.end(exit_code)


class Process(InitProcess):
    """What the daemon and the keeper see of one run of a container in ``/proc``."""

    def __init__(self, container):
        self._container = container
        self._run = container.run

    @classmethod
    def open(cls, path, container_id):
        process = cls.find(container_id)
        return process if process and path.name == str(process._run.pid) else None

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
        return not self._run.is_alive

    def send_signal(self, number):
        """Send a signal as the keeper does."""
        if number != signal.SIGKILL:
            asyncio.get_running_loop().host.agent.world.rules.keeper_stops(self._container)
        self._run.send_signal(number)

    async def stop(self, stop_signal, grace):
        now = asyncio.get_running_loop().time
        for number, seconds in (signal_number(stop_signal), grace), (signal.SIGKILL, KILL_TIMEOUT):
            if number:  # The null signal is not delivered.
                self._run.send_signal(number)
            deadline = now() + seconds
            while now() < deadline and not self.has_ended():  # noqa: ASYNC110
                await asyncio.sleep(0.1)
        return self.has_ended()


def empty_namespaces(paths):
    containers = asyncio.get_running_loop().host.engine.containers.values()
    return set(paths) - {str(each.run.sandbox) for each in containers if each.is_alive}


def listening_versions(netns, _=()):
    containers = asyncio.get_running_loop().host.engine.containers.values()
    return {4 for each in containers if each.run.listens and str(each.run.sandbox) == netns}
