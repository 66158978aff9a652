"""The daemon's entry point, which starts and stops all components of the agent.

If a part fails permanently, the daemon exits with one clear error and its service manager starts it
again. Containers, networks and their traffic go on without it.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import random
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeAlias

import structlog
import uvloop

from agent import config, upgrade_check
from agent.api.containers import Containers
from agent.api.docker import DockerSocket
from agent.api.leader_requests import listen
from agent.api.new_networks import create_network
from agent.api.proxy import ManagerProxy
from agent.api.redirect import Redirect
from agent.api.server import ApiServer
from agent.api.service import LocalService
from agent.diagnostics.answers import Answers
from agent.dns.names import NameTable
from agent.dns.service import DnsService
from agent.engines.detect import DOCKER, PODMAN
from agent.engines.host import HostEngine
from agent.keeper.keeper import SocketKeeper
from agent.keeper.kept_socket import KeptSocket
from agent.keeper.protocol import ESP
from agent.lifecycle.crashes import (
    LOOP_RUNS,
    Crashes,
    forget_crashes,
    forget_crashes_if_started_by_hand,
    record_start,
)
from agent.lifecycle.side_jobs import SIDE_JOBS, SideJob
from agent.lifecycle.stop_limit import limit_stop
from agent.lifecycle.supervision import cancel, first_of
from agent.linux.descriptors import allow_many
from agent.member import departure
from agent.member.addressing import follow_host
from agent.member.member import Member
from agent.member.state import RunDirectory
from agent.runtime.runtime import Runtime
from agent.session.service import Session
from swarm.contract import DAEMON_SOCKET, DOCKER_SOCKET
from swarm.errors import HostError, PreconditionError, SwarmError, first_error
from swarm.net.sockets import split_target
from swarm.process.footprint import imported
from swarm.process.log import configure
from swarm.process.notify import Notifier
from swarm.release import version
from swarm.reports.problems import status_message

_Serve: TypeAlias = Callable[
    [config.Options, asyncio.Event, Callable[[], None], contextlib.AsyncExitStack],
    Coroutine[Any, Any, None],
]

log = structlog.get_logger(component="daemon")


@dataclass(frozen=True, slots=True, kw_only=True)
class DaemonParts:
    """Factories and functions for the daemon's components. The simulation passes models of them."""

    keeper: Callable[[Path], SocketKeeper] = SocketKeeper
    dns: type[DnsService] = DnsService
    runtime: type[Runtime] = Runtime
    member: type[Member] = Member
    api: type[ApiServer] = ApiServer
    docker_socket: type[DockerSocket] = DockerSocket
    follow_host: Callable[[Member], Awaitable[None]] = follow_host
    answer_queries: Callable[[Answers, HostEngine, Session], Coroutine[Any, Any, None]] = listen


DAEMON_PARTS: Final = DaemonParts()


def main(arguments: list[str] | None = None) -> int:
    """Run the daemon until SIGTERM or SIGINT; return the exit code."""
    flags = config.parse_flags(arguments)
    try:
        options = config.load(flags)
    except SwarmError as invalid:
        print(f"swarm daemon: {invalid}", file=sys.stderr)  # noqa: T201
        return 1
    if flags.validate:
        print("The configuration is valid.")  # noqa: T201
        return 0
    configure(level=options.log_level)
    imported()
    SIDE_JOBS.is_isolating = True
    try:
        if os.geteuid() != 0:
            raise HostError("the daemon needs root: it creates network namespaces and interfaces")
        run_dir = options.run_dir.absolute()
        if reason := upgrade_check.refusal(version(), run_dir, options.state_dir):
            Notifier.from_environment().failed(reason)
            print(f"swarm daemon: {reason}", file=sys.stderr)  # noqa: T201
            return upgrade_check.REFUSED
        allow_many()
        os.umask(0o077)  # Files that others need get their modes explicitly.
        with _locked(options.run_dir):
            forget_crashes_if_started_by_hand(options.run_dir)
            if signal.SIGTERM not in signal.sigpending():  # agent.__main__ has blocked it
                uvloop.run(_until_signalled(options, on_stop=limit_stop))
            forget_crashes(options.run_dir)
    except (SwarmError, BaseExceptionGroup) as failure:
        error = first_error(failure)
        if error is None:
            log.exception("daemon.failed")
            return 1
        log.error("daemon.failed", reason=str(error))  # noqa: TRY400  # the traceback does not help
        print(f"swarm daemon: {error}", file=sys.stderr)  # noqa: T201
        return 1
    return 0


async def serve(
    options: config.Options,
    withdrawal: asyncio.Event,
    stop: Callable[[], None],
    before_stop: contextlib.AsyncExitStack | None = None,
    *,
    parts: DaemonParts = DAEMON_PARTS,
) -> None:
    """Run all components until cancelled, or until one fails with an exception group.

    When ``withdrawal`` is set, the containers and networks are removed from this host, and then
    ``stop`` is called. ``before_stop`` collects the steps that precede a planned stop.
    """
    run_dir = options.run_dir.absolute()
    state_dir = options.state_dir.absolute()
    crashes = record_start(run_dir)
    redirect = Redirect(options.engine or DOCKER, run_dir / DOCKER_SOCKET)
    replacing = options.replace_docker_socket and not _has_only_podman(options, redirect)
    engine = redirect.engine if replacing else options.engine
    keeper = parts.keeper(run_dir)
    dns = parts.dns(NameTable(clock=time.monotonic), rng=random.SystemRandom(), keeper=keeper)
    runtime = parts.runtime(run_dir, shared=tuple(map(str, options.share)))
    settings = replace(options, state_dir=state_dir, run_dir=run_dir, engine=engine)
    esp_socket = KeptSocket(keeper, ESP, run_dir)
    member = parts.member(settings, dns=dns, runtime=runtime, keeper=keeper, esp_socket=esp_socket)
    if before_stop is not None:
        before_stop.push_async_callback(member.announce_restart)
    containers = Containers(runtime, member)
    service = LocalService(member, runtime, containers)
    api = parts.api(
        run_dir / DAEMON_SOCKET,
        service,
        ManagerProxy(run_dir, member.status, partial(create_network, member)),
        group=options.socket_group,
    )
    docker = parts.docker_socket(settings, keeper)
    metrics = None
    if options.metrics_addr:
        from agent.metrics import Metrics  # prometheus_client takes 2 MiB

        host, port = split_target(options.metrics_addr)
        metrics = Metrics(member, host, port)
    await runtime.recover()
    async with contextlib.AsyncExitStack() as stack:
        keeper.take_over()
        # Before anything can start a container that mounts one of the sockets.
        is_listening = docker.open()
        stack.callback(lambda: redirect.undo() if withdrawal.is_set() else None)
        stack.callback(lambda: docker.close(keep=not withdrawal.is_set()))
        stack.callback(lambda: keeper.stop() if withdrawal.is_set() else keeper.leave())
        group = await stack.enter_async_context(asyncio.TaskGroup())
        if replacing:
            if not is_listening:
                redirect.undo()
                raise HostError(
                    f"cannot replace Docker's socket, because {run_dir / DOCKER_SOCKET} is unusable"
                )
            redirect.apply()
            group.create_task(redirect.run())
        else:
            redirect.undo()
        probation = group.create_task(_probation(crashes, docker, member))
        esp_socket.take_over()
        group.create_task(keeper.run())
        group.create_task(dns.run())
        answer_queries = partial(parts.answer_queries, service.answers, member.engine)
        group.create_task(member.run(parts.follow_host, answer_queries))
        await member.ready.wait()
        group.create_task(runtime.run())
        if metrics is not None:
            group.create_task(SIDE_JOBS.run(SideJob.METRICS, metrics.run))
        group.create_task(api.run())
        await api.ready.wait()
        group.create_task(_withdraw(withdrawal, stop, runtime, containers, member))
        log.info("daemon.started", version=version(), pid=os.getpid(), hostname=options.node_name)
        Notifier.from_environment().ready()
        await probation
        # Not a task of the group, so that it stops first: its last requests need the others.
        await docker.run()


async def _probation(crashes: Crashes, docker: DockerSocket, member: Member) -> None:
    """Treat a crash loop as ongoing until this run has outlasted the earlier ones."""
    if not crashes.is_repeated:
        return
    if crashes.is_loop:
        problem = status_message(
            f"the daemon has crashed at least {LOOP_RUNS} times in a row",
            "see 'journalctl -u swarm' on that node",
        )
        member.status.set_crash_problem(problem)
    await first_of(asyncio.sleep(crashes.probation), docker.run_detached())
    member.status.set_crash_problem("")
    member.status.changes.notify()


def _has_only_podman(options: config.Options, redirect: Redirect) -> bool:
    """Return whether the host has Podman but no Docker, so there is no socket to replace."""
    if options.engine or DOCKER.exists() or redirect.engine.exists() or not PODMAN.exists():
        return False
    log.warning("docker_socket.not_replaced", reason=f"this host has Podman, and no {DOCKER}")
    return True


async def _withdraw(
    requested: asyncio.Event,
    stop: Callable[[], None],
    runtime: Runtime,
    containers: Containers,
    member: Member,
) -> None:
    await requested.wait()
    log.info("daemon.withdrawing")
    try:
        for container in runtime.list():
            await containers.remove(container.spec.id, force=True)
        await departure.withdraw(member)
    except SwarmError as error:
        log.warning("daemon.withdrawal.incomplete", reason=str(error))
    stop()


async def _until_signalled(
    options: config.Options,
    serve: _Serve = serve,
    on_stop: Callable[[], None] = lambda: None,
) -> None:
    loop = asyncio.get_running_loop()
    task = asyncio.current_task()
    assert task is not None  # noqa: S101  # for mypy
    stopping = False

    def stop() -> None:
        nonlocal stopping
        if not stopping:
            stopping = True
            on_stop()
            log.info("daemon.stopping")
            Notifier.from_environment().stopping()
            task.cancel()

    withdrawal = asyncio.Event()
    termination = asyncio.Event()
    before_stop = contextlib.AsyncExitStack()

    async def stop_on_request() -> None:
        await termination.wait()
        try:
            if not withdrawal.is_set():
                await before_stop.aclose()
        finally:
            if not withdrawal.is_set():  # a withdrawal stops the daemon when it is complete
                stop()

    loop.add_signal_handler(signal.SIGQUIT, withdrawal.set)
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, termination.set)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})
    stopper = asyncio.create_task(stop_on_request())
    try:
        # In a task of its own: since Python 3.13, a task group that fails while it is cancelled
        # cancels its parent again, which would interrupt the code below.
        await asyncio.create_task(serve(options, withdrawal, stop, before_stop))
    except asyncio.CancelledError:
        if not stopping:
            raise
    except Exception:
        if not stopping:
            raise
        # Components stop concurrently, so one may find that another has already closed a client,
        # a thread or a task group. All of them have stopped by now, as requested.
        log.exception("daemon.stop.error")
    finally:
        stopping = True
        await cancel(stopper)
    log.info("daemon.stopped")


@contextlib.contextmanager
def _locked(run_dir: Path) -> Iterator[None]:
    """Lock the run directory, because two daemons on one directory would undo each other's work.

    The lock file also tells the next daemon which release has run here.

    Raises:
        PreconditionError: another daemon holds the lock.
        HostError: the directory cannot be used.
    """
    RunDirectory(run_dir).prepare()
    path = run_dir / upgrade_check.LOCK_FILE
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            holder = os.read(fd, 32).decode("ascii", "replace").partition(" ")[0] or "unknown"
            raise PreconditionError(
                f"another daemon (process {holder}) uses {run_dir}: "
                "stop it, or choose another --run-dir"
            ) from error
        os.ftruncate(fd, 0)
        os.write(fd, f"{os.getpid()} {version()}".encode())
        yield
    finally:
        os.close(fd)
