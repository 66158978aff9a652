"""Manages the lifecycle of this node's built-in containers, also across agent restarts."""

from __future__ import annotations

import asyncio
import os
import signal as signals
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

import structlog

from agent.linux import forwarding
from agent.linux.rtnetlink import RouteSocket, loopback_up
from agent.runtime import oci
from agent.runtime.bundle import (
    NOT_EXECUTABLE,
    Bundle,
    check_controllers,
    environment,
    process_config,
)
from agent.runtime.logs import LogLine, LogReader
from agent.runtime.session import AttachSession, CommandSession, execute
from agent.runtime.spec import CommandError, Container, ContainerSpec, State, validate
from agent.runtime.user import find_user
from swarm.errors import (
    ConflictError,
    DeadlineError,
    HostError,
    InvalidArgumentError,
    NotFoundError,
    PreconditionError,
    SwarmError,
)
from swarm.linux.netns import NetnsDirectory, in_netns
from swarm.util.disk import on_disk
from swarm.util.files import read_json, write_json
from swarm.util.lookup import lookup

KILL_TIMEOUT: Final = 30.0
"""Seconds to wait for a container to exit after SIGKILL.

Only a process that is stuck in the kernel takes this long.
"""
MONITOR_TIMEOUT: Final = 5.0
"""Seconds to wait for the monitor of a deleted container to exit, before its files are removed."""
REMOVAL_TIMEOUT: Final = 15.0
"""How long to wait for a container's automatic removal before returning its exit code.

The value is in seconds. Removal can be slow, because it needs the node's networks.
"""
FOLLOW_INTERVAL: Final = 0.05
"""Polling interval for following a container's log, in seconds."""
MAX_EXECS: Final = 64
"""Maximum number of concurrent ``exec`` commands in one container."""
MAX_COMMAND_LINE: Final = 512 * 1024
KILLED: Final = 128 + signals.SIGKILL

OnExit = Callable[[Container], Awaitable[None]]

log = structlog.get_logger(component="runtime")


@dataclass(slots=True)
class _Container:
    bundle: Bundle
    current: Container
    watcher: asyncio.Task[None] | None = None
    settled: asyncio.Event = field(default_factory=asyncio.Event)
    """Event that is set once ``on_exit`` has returned and the namespaces are released."""
    started: asyncio.Event = field(default_factory=asyncio.Event)
    execs: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(MAX_EXECS))

    @property
    def path(self) -> Path:
        return self.bundle.path


class Runtime:
    """Creates, runs and removes the containers of this node's built-in runtime.

    Everything is kept under ``run_dir/containers/ID``, so another Runtime on the same directory
    finds it. ``run()`` must be running for ``on_exit`` to be called and ``auto_remove`` to work.
    Methods that take a ``reference`` raise NotFoundError if there is no such container.

    Args:
        run_dir: the daemon's runtime directory.
        on_exit: called when a command has ended, could not be executed, or lost its monitor. The
            container's network namespace still exists then. After a restart of the agent it may be
            called again for the same container. It may call any method.
        shared: directories of the host that every container sees, read-only.
    """

    def __init__(
        self, run_dir: Path, *, on_exit: OnExit | None = None, shared: Sequence[str] = ()
    ) -> None:
        self.on_exit = on_exit
        self._shared = shared
        self._home = run_dir / "containers"
        self._namespaces = NetnsDirectory(run_dir / "container-netns")
        self._oci = oci.OciRuntime(run_dir / "crun")
        self._containers: dict[str, _Container] = {}
        self._reserved: set[str] = set()
        self._group: asyncio.TaskGroup | None = None

    async def run(self) -> None:
        """Watch all containers until cancelled. The containers keep running."""
        try:
            async with asyncio.TaskGroup() as group:
                self._group = group
                for container in tuple(self._containers.values()):
                    self._start_watching(container)
                await asyncio.get_running_loop().create_future()
        finally:
            self._group = None

    async def recover(self) -> tuple[Container, ...]:
        """Load the containers that an earlier agent left, and return their current states."""
        self._home.mkdir(mode=0o700, parents=True, exist_ok=True)
        for path in sorted(self._home.iterdir()):
            if path.name in self._containers:
                continue
            bundle = Bundle(path)
            try:
                spec = bundle.spec()
            except (SwarmError, OSError) as error:
                log.warning("container.unreadable", directory=str(path), error=str(error))
                continue
            container = _Container(bundle, Container(spec=spec, state=State.CREATED))
            if not (path / "created").exists():
                await self._delete(container)  # the agent died while creating it
                continue
            if (path / "settled").exists():
                container.settled.set()
            await self._check_monitor(container)
            self._refresh(container)
            self._containers[spec.id] = container
            self._start_watching(container)
        log.info("containers.recovered", count=len(self._containers))
        return self.list()

    def list(self) -> tuple[Container, ...]:
        """Return all containers, oldest first."""
        for container in self._containers.values():
            self._refresh(container)
        snapshots = (container.current for container in self._containers.values())
        return tuple(
            sorted(snapshots, key=lambda snapshot: (snapshot.spec.created_at, snapshot.spec.id))
        )

    def get(self, reference: str) -> Container:
        """Return a container by its ID, its name, or a unique prefix of its ID.

        Raises:
            NotFoundError: there is none.
            InvalidArgumentError: several ids begin like that.
        """
        container = self._find(reference)
        self._refresh(container)
        return container.current

    async def create(self, spec: ContainerSpec) -> Container:
        """Create a container with its namespaces. Its command does not run yet.

        Raises:
            InvalidArgumentError: the spec is invalid.
            ConflictError: the name or the id is taken.
            HostError: the runtime cannot create it.
        """
        validate(spec)
        names = {other.current.spec.name: key for key, other in self._containers.items()}
        if spec.id in self._containers or spec.id in self._reserved:
            raise ConflictError(f"container id {spec.id} is taken")
        if spec.name in names or spec.name in self._reserved:
            owner = names.get(spec.name, "another one")
            raise ConflictError(f'the name "{spec.name}" is in use by container {owner[:12]}')
        self._reserved |= {spec.id, spec.name}
        container = _Container(
            Bundle(self._home / spec.id), Container(spec=spec, state=State.CREATED)
        )
        try:
            # Let the creation finish even if the caller is cancelled, so that it can be cleaned up.
            creating = asyncio.ensure_future(self._create(container))
            try:
                await asyncio.shield(creating)
            except asyncio.CancelledError:
                await asyncio.wait((creating,))
                await self._delete(container)
                raise
        finally:
            self._reserved -= {spec.id, spec.name}
        self._containers[spec.id] = container
        self._start_watching(container)
        log.info("container.created", container=spec.id, name=spec.name)
        return container.current

    async def _create(self, container: _Container) -> None:
        spec = container.current.spec
        bundle = container.bundle
        namespace = self._namespaces.path(spec.id)
        bundle.create()
        try:
            await on_disk(bundle.write, spec, namespace, self._shared)
            await asyncio.to_thread(self._create_namespace, spec.id)
            try:
                await on_disk(bundle.check_command, spec.argv, environment(spec), spec.cwd)
            except CommandError as error:
                _write_failure(container.path, error)  # Docker reports this at the start, too
            else:
                await self._create_process(spec, bundle)
                await asyncio.to_thread(bundle.confine)
            (container.path / "created").touch()
        except BaseException:
            await self._delete(container)
            raise
        self._refresh(container)

    async def _create_process(self, spec: ContainerSpec, bundle: Bundle) -> None:
        try:
            await self._oci.create(spec.id, bundle.path, stdin=spec.stdin_open, tty=spec.tty)
        except HostError:
            check_controllers(spec.limits)
            raise

    def _create_namespace(self, name: str) -> None:
        self._namespaces.create(name)
        with in_netns(self._namespaces.path(name)), RouteSocket() as netlink:
            loopback_up()
            forwarding.replace_inherited_marker(netlink)

    async def set_addresses(self, reference: str, addresses: Iterable[str]) -> None:
        """Put the container's own addresses into its hosts file."""
        container = self._find(reference)
        container.bundle.set_addresses(container.current.spec, addresses)

    async def start(self, reference: str) -> Container:
        """Start the command of a created container.

        Raises:
            PreconditionError: it was started before.
            CommandError: the command cannot be executed. The container is EXITED then.
        """
        container = self._find(reference)
        path = container.path
        try:
            # Create the file exclusively, so that only one caller starts the container.
            (path / "started").touch(exist_ok=False)
        except FileExistsError as error:
            raise PreconditionError("the container has already been started") from error
        self._refresh(container)
        failure = _read_failure(path)
        if failure is not None:
            container.started.set()
            raise failure
        identity = container.current.spec.id
        try:
            await self._oci.start(identity)
        except (HostError, DeadlineError) as error:
            failure = CommandError(str(error), NOT_EXECUTABLE)
            _write_failure(path, failure)
            await self._oci.delete(identity)
            raise failure from error
        finally:
            container.started.set()
            self._refresh(container)
        await oci.init_ready(container.current.pid)
        log.info("container.started", container=container.current.spec.id)
        return container.current

    async def wait(self, reference: str) -> int:
        """Wait for a container to exit, and return its exit code.

        With ``auto_remove``, also wait for its removal, so that its name can be reused.
        """
        return await self._finished(self._find(reference))

    async def stop(
        self, reference: str, *, signal: int = signals.SIGTERM, grace: float = 10.0
    ) -> int:
        """Signal a container, kill it after ``grace`` seconds, and return its exit code.

        A container that was not started stays as it is, with exit code 0.

        Raises:
            DeadlineError: it does not end even when killed.
        """
        container = self._find(reference)
        if self.get(reference).state is State.CREATED:
            return 0
        for number, timeout in ((signal, grace), (int(signals.SIGKILL), KILL_TIMEOUT)):
            with suppress(PreconditionError):  # it has just ended
                await self.kill(reference, number)
            try:
                async with asyncio.timeout(timeout):
                    return await self._ended(container)
            except TimeoutError:
                continue
        name = container.current.spec.name
        raise DeadlineError(f"container {name} did not exit after being killed")

    async def kill(self, reference: str, signal: int) -> None:
        """Send a signal to a container's main command.

        Raises:
            PreconditionError: it is not running.
            InvalidArgumentError: there is no such signal.
        """
        if signal not in signals.valid_signals():
            raise InvalidArgumentError(f"there is no signal {signal}")
        current = self.get(reference)
        if current.state is not State.RUNNING:
            raise PreconditionError(f"container {current.spec.name} is not running")
        try:
            os.kill(current.pid, signal)
        except ProcessLookupError as error:
            raise PreconditionError(f"container {current.spec.name} is not running") from error

    async def remove(self, reference: str, *, force: bool = False) -> None:
        """Remove a container with its log and its namespaces.

        Args:
            reference: the container.
            force: whether to kill the container if it is running.

        Raises:
            PreconditionError: it is running, and ``force`` is not set.
        """
        container = self._find(reference)
        if self.get(reference).state is State.RUNNING:
            if not force:
                name = container.current.spec.name
                raise PreconditionError(f"container {name} is running: stop it first, or use force")
            await self.stop(reference, signal=signals.SIGKILL)
        watcher = container.watcher
        if container.current.state.over and watcher not in {None, asyncio.current_task()}:
            # on_exit may still use the namespaces.
            settled = asyncio.ensure_future(container.settled.wait())
            await asyncio.wait({watcher, settled}, return_when=asyncio.FIRST_COMPLETED)
            settled.cancel()
        await self._forget(container)

    async def attach(self, reference: str) -> CommandSession:
        """Attach to a container's command, which may be running or not started yet.

        Raises:
            UnavailableError: its monitor cannot be reached.
        """
        container = self._find(reference)
        identity = container.current.spec.id
        session = AttachSession(
            container.path,
            tty=container.current.spec.tty,
            ended=lambda: self._finished(container),
            send_signal=lambda number: self.kill(identity, number),
        )
        self._refresh(container)
        if not container.current.state.over and not (container.path / "failure.json").exists():
            await session.connect()
        return session

    async def exec(
        self,
        reference: str,
        argv: Sequence[str],
        *,
        tty: bool = False,
        stdin: bool = False,
        env: Mapping[str, str] | None = None,
        cwd: str = "",
        user: str = "",
        size: tuple[int, int] = (0, 0),
    ) -> CommandSession:
        """Run an additional command inside a running container.

        Args:
            reference: the container.
            argv: the command.
            tty: whether to allocate a terminal.
            stdin: whether to connect the command's standard input.
            env: added to the container's environment.
            cwd: its working directory; the container's if empty.
            user: ``NAME|UID[:GROUP|GID]``; the container's if empty.
            size: rows and columns of the terminal.

        Raises:
            PreconditionError: it is not running, or runs too many commands.
            CommandError: the command cannot be executed.
        """
        if not argv or not argv[0]:
            raise InvalidArgumentError("no command given")
        if sum(map(len, argv)) > MAX_COMMAND_LINE:
            raise InvalidArgumentError("the command line is too long")
        container = self._find(reference)
        current = self.get(reference)
        if current.state is not State.RUNNING:
            raise PreconditionError(f"container {current.spec.name} is not running")
        terminal = {"TERM": "xterm"} if tty else {}
        variables = environment(current.spec) | terminal | dict(env or {})
        directory = cwd or current.spec.cwd
        await on_disk(container.bundle.check_command, argv, variables, directory)
        account = await on_disk(find_user, user or current.spec.user)
        if container.execs.locked():
            raise PreconditionError(f"container {current.spec.name} is running too many commands")
        process = process_config(argv, variables, directory, user=account, tty=tty, size=size)
        command = self._oci.exec(current.spec.id, container.path, process)
        await container.execs.acquire()
        return await execute(
            command, stdin=stdin, tty=tty, size=size, on_close=container.execs.release
        )

    async def logs(
        self, reference: str, *, follow: bool = False, tail: int | None = None
    ) -> AsyncIterator[LogLine]:
        """Yield the lines of a container's log.

        Args:
            reference: the container.
            follow: continue until the command ends.
            tail: the number of existing lines to include from the end, or None for all.
        """
        container = self._find(reference)
        reader = LogReader(container.path / "log")
        try:
            while True:
                self._refresh(container)
                ended = not follow or container.current.state.over
                lines = deque(reader.read(), maxlen=tail)
                tail = None
                for line in lines:
                    yield line
                if ended:
                    return
                await asyncio.sleep(FOLLOW_INTERVAL)
        finally:
            reader.close()

    # -- state -------------------------------------------------------------------------------

    def _find(self, reference: str) -> _Container:
        if container := self._containers.get(reference):
            return container
        containers = self._containers
        container_id = lookup(
            "container", reference, containers, lambda id_: (id_, containers[id_].current.spec.name)
        )
        if container_id is None:
            raise NotFoundError(f"no such container: {reference}")
        return containers[container_id]

    def _refresh(self, container: _Container) -> None:
        """Read a container's state from its files."""
        if container.current.state.over:
            return
        # Log and exit code are complete when the monitor has ended.
        monitored = oci.ConmonProcess(container.path, container.current.spec.id).running()
        namespace = self._namespaces.path(container.current.spec.id)
        state = read_state(container.current, container.path, monitored=monitored)
        netns_path = "" if container.settled.is_set() else str(namespace)
        container.current = replace(state, netns_path=netns_path)

    async def _ended(self, container: _Container) -> int:
        """Wait until a container has exited, and return its exit code."""
        while True:
            self._refresh(container)
            if container.current.state.over:
                return container.current.exit_code or 0
            if (container.path / "failure.json").exists():
                await container.started.wait()  # A failed start leaves no monitor process.
                continue
            await oci.ConmonProcess(container.path, container.current.spec.id).ended()
            await self._check_monitor(container)

    async def _finished(self, container: _Container) -> int:
        code = await self._ended(container)
        watcher = container.watcher
        if container.current.spec.auto_remove and watcher and watcher is not asyncio.current_task():
            await asyncio.wait({watcher}, timeout=REMOVAL_TIMEOUT)
        return code

    async def _check_monitor(self, container: _Container) -> None:
        """Kill a container whose conmon has died, because its exit could not be observed."""
        path = container.path
        identity = container.current.spec.id
        if (path / "failure.json").exists() or oci.ConmonProcess(path, identity).running():
            return
        self._refresh(container)
        if not container.current.state.over:
            await self._oci.delete(identity)
            with suppress(FileNotFoundError):  # it was removed meanwhile
                (path / "dead").touch()

    # -- watching ----------------------------------------------------------------------------

    def _start_watching(self, container: _Container) -> None:
        if self._group is not None and not container.settled.is_set():
            container.watcher = self._group.create_task(self._watch(container))

    async def _watch(self, container: _Container) -> None:
        """Wait for a container to exit, then call ``on_exit`` and release its namespaces."""
        await self._ended(container)
        current = container.current
        spec = current.spec
        log.info(
            "container.ended",
            container=spec.id,
            state=current.state.value,
            exit_code=current.exit_code,
        )
        if self.on_exit is not None:
            try:
                await self.on_exit(current)
            except Exception:  # keep monitoring the other containers
                log.exception("container.on_exit_failed", container=spec.id)
        if spec.id not in self._containers:
            return  # removed by the callback
        with suppress(OSError):  # without this file, on_exit is called again after a restart
            (container.path / "settled").touch()
        await self._release(container)
        container.settled.set()
        if spec.auto_remove:
            await self._forget(container)

    async def _release(self, container: _Container) -> None:
        """Release a container's runtime state and namespace, but keep its log and exit code."""
        await self._oci.delete(container.current.spec.id)
        await asyncio.to_thread(self._namespaces.remove, container.current.spec.id)
        container.current = replace(container.current, netns_path="")

    async def _delete(self, container: _Container) -> None:
        await self._release(container)
        identity = container.current.spec.id
        try:
            # If the monitor created its exit file during the removal, the directory would remain.
            async with asyncio.timeout(MONITOR_TIMEOUT):
                await oci.ConmonProcess(container.path, identity).ended()
        except TimeoutError:
            log.warning("container.monitor_stuck", container=identity)
        await asyncio.to_thread(container.bundle.remove)

    async def _forget(self, container: _Container) -> None:
        spec = container.current.spec
        if container.watcher is not None and container.watcher is not asyncio.current_task():
            container.watcher.cancel()
        if container.current.state is State.CREATED:  # wake any caller that is waiting for its exit
            container.current = replace(container.current, state=State.DEAD, exit_code=KILLED)
            container.started.set()
        await self._delete(container)
        if self._containers.pop(spec.id, None) is not None:
            log.info("container.removed", container=spec.id, name=spec.name)


def read_state(current: Container, path: Path, *, monitored: bool) -> Container:
    """Derive a container's state from its files ``started``, ``pid``, ``exit`` and ``dead``."""
    started = _modified(path / "started")
    now = replace(current, started_at=started)
    if started is None and not (path / "dead").exists():
        return now
    failure = _read_failure(path)
    if failure is not None:
        return replace(
            now,
            state=State.EXITED,
            exit_code=failure.exit_code,
            message=str(failure),
            finished_at=started,
        )
    if started is not None and (path / "exit").exists() and not monitored:
        code = int((path / "exit").read_text(encoding="ascii") or 0)
        return replace(
            now,
            state=State.EXITED,
            pid=0,
            exit_code=code,
            finished_at=_modified(path / "exit"),
            message="out of memory" if (path / "oom").exists() else "",
        )
    if (path / "dead").exists():
        message = "the container's monitor was killed" if started else "killed before it started"
        finished = _modified(path / "dead")
        return replace(
            now, state=State.DEAD, pid=0, exit_code=KILLED, finished_at=finished, message=message
        )
    return replace(now, state=State.RUNNING, pid=int((path / "pid").read_text(encoding="ascii")))


def _write_failure(path: Path, error: CommandError) -> None:
    write_json(path / "failure.json", {"message": str(error), "exit_code": error.exit_code})


def _read_failure(path: Path) -> CommandError | None:
    failure = read_json(path / "failure.json")
    return None if failure is None else CommandError(failure["message"], failure["exit_code"])


def _modified(path: Path) -> float | None:
    try:
        return path.stat().st_mtime
    except FileNotFoundError:
        return None
