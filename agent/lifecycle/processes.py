"""Starts and tracks subprocesses.

Helper processes outlive the agent, and the next agent finds them through their pid files.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import select
import signal
import subprocess
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import structlog

from swarm.errors import DeadlineError, HostError
from swarm.linux import libc
from swarm.release import version

STOP_TIMEOUT: Final = 10.0
"""Seconds between SIGTERM and SIGKILL."""

UNPROTECTED: Final = (
    "sh", "-c", 'umask 022; echo 0 2>/dev/null >/proc/self/oom_score_adj; exec "$@"', "sh",
)  # fmt: skip
"""Command prefix that resets the umask and the OOM score for a container runtime.

Containers must not inherit the daemon's umask or its protection from the OOM killer.
"""

log = structlog.get_logger(component="processes")


@dataclass(frozen=True, slots=True, kw_only=True)
class Process:
    """A process and its pidfd, which never refers to another process that got the same pid."""

    pid: int
    fd: int
    child: subprocess.Popen[bytes] | None
    """The Popen object, or None if a previous agent started the process."""


def open_recorded(pid_path: Path) -> tuple[Process, str] | None:
    """Return the process in a pid file and its version, or None if it no longer runs."""
    try:
        known = json.loads(pid_path.read_bytes())
        pid = int(known["pid"])
        started = str(known["started"])
        fd = libc.pidfd_open(pid)
    except (OSError, ValueError, KeyError, TypeError):
        return None
    if start_time(pid) != started or is_readable(fd):  # a zombie keeps its start time
        os.close(fd)
        return None
    return Process(pid=pid, fd=fd, child=None), known.get("version")


def kill(pid_path: Path) -> bool:
    """Kill the process in a pid file, and wait for its end. Return False if none is running."""
    recorded = open_recorded(pid_path)
    if recorded is None:
        return False
    process, _ = recorded
    with contextlib.suppress(ProcessLookupError):
        libc.pidfd_send_signal(process.fd, signal.SIGKILL)
    is_readable(process.fd, STOP_TIMEOUT)
    os.close(process.fd)
    return True


async def adopt(pid_path: Path) -> Process | None:
    """Return the process that a previous agent started, if it is still running.

    A process of a different version is stopped instead.
    """
    recorded = open_recorded(pid_path)
    if recorded is None:
        return None
    process, its_version = recorded
    if its_version != version():
        log.info("process.outdated", pid=process.pid, file=pid_path.name)
        try:
            await _stop(process.fd)
        finally:
            os.close(process.fd)
        return None
    log.info("process.adopted", pid=process.pid, file=pid_path.name)
    return process


async def stop(pid_path: Path) -> None:
    """Stop the process that an earlier agent started, if it still runs."""
    process = await adopt(pid_path)
    if process is not None:
        try:
            await _stop(process.fd)
        finally:
            os.close(process.fd)


def start(
    command: Sequence[str],
    pid_path: Path,
    *,
    env: Mapping[str, str] | None = None,
    message: bytes = b"",
    descriptors: Collection[int] = (),
) -> Process:
    """Start a process and write its pid file.

    Args:
        command: program and arguments.
        pid_path: the pid file.
        env: environment, by default ours.
        message: sent to its standard input.
        descriptors: files and sockets that it inherits, under the same numbers.

    Raises:
        HostError: it cannot be started.
    """
    try:
        child = subprocess.Popen(
            command,
            env=env,
            stdin=subprocess.PIPE if message else subprocess.DEVNULL,
            pass_fds=descriptors,
            start_new_session=True,  # Ctrl-C in the agent's terminal must not reach it
        )
    except OSError as error:
        raise HostError(f"cannot start {command[0]}: {error.strerror}") from error
    if child.stdin is not None:
        with contextlib.suppress(OSError), child.stdin:
            child.stdin.write(message)
    write_pid_file(pid_path, child.pid)
    log.info("process.started", pid=child.pid, file=pid_path.name)
    return Process(pid=child.pid, fd=libc.pidfd_open(child.pid), child=child)


def write_pid_file(pid_path: Path, pid: int) -> None:
    """Record a process, so that a later agent can find it. Raises OSError."""
    pid_path.write_text(json.dumps({"pid": pid, "started": start_time(pid), "version": version()}))


async def wait(process: Process, pid_path: Path) -> int | None:
    """Wait for a process, and return its exit code, or None if a previous agent started it.

    If this is cancelled, the process is stopped first.
    """
    try:
        await readable(process.fd)
    except asyncio.CancelledError:
        await _stop(process.fd)
        raise
    finally:
        os.close(process.fd)
        code = None if process.child is None else process.child.wait()
        pid_path.unlink(missing_ok=True)  # noqa: ASYNC240  # in memory
    return code


async def output(name: str, *command: str, env: Mapping[str, str], within: float) -> str:
    """Run a command and return its standard output. ``name`` is used in error messages.

    Raises:
        HostError: the command cannot be started or fails. The message includes its stderr.
        DeadlineError: it takes more than ``within`` seconds.
    """
    pipe = subprocess.PIPE
    null = subprocess.DEVNULL
    try:
        process = await asyncio.create_subprocess_exec(
            *command, env=env, stdin=null, stdout=pipe, stderr=pipe, start_new_session=True
        )
    except OSError as error:
        raise HostError(f"cannot run {command[0]}: {error.strerror}") from error
    try:
        async with asyncio.timeout(within):
            printed, errors = await process.communicate()
    except TimeoutError as error:
        raise DeadlineError(f"{name} did not finish within {within:.0f} s") from error
    finally:
        if process.returncode is None:
            process.terminate()
    if process.returncode:
        raise HostError(f"{name}: {errors.decode(errors='replace').strip()}")
    return printed.decode(errors="replace")


def is_readable(fd: int, seconds: float = 0) -> bool:
    """Like :func:`readable`, but block the calling thread."""
    poller = select.poll()
    poller.register(fd, select.POLLIN)
    return bool(poller.poll(seconds * 1000))


async def _stop(fd: int) -> None:
    for number in (signal.SIGTERM, signal.SIGKILL):
        with contextlib.suppress(ProcessLookupError):
            libc.pidfd_send_signal(fd, number)
        if await readable(fd, within=STOP_TIMEOUT):
            break


async def readable(*fds: int, within: float | None = None) -> bool:
    """Wait up to ``within`` seconds for a readable descriptor. Return False on timeout.

    A pidfd is readable when its process has ended, and a listening socket when a client connects.
    """
    loop = asyncio.get_running_loop()
    event: asyncio.Future[None] = loop.create_future()

    def settle() -> None:
        if not event.done():
            event.set_result(None)

    for fd in fds:
        loop.add_reader(fd, settle)
    try:
        # In Python 3.11, asyncio.timeout does not work in a task that is being cancelled.
        done, _ = await asyncio.wait({event}, timeout=within)
        return bool(done)
    finally:
        for fd in fds:
            loop.remove_reader(fd)


def start_time(pid: int) -> str:
    """Return a process's start time in clock ticks since boot, or "" if it does not exist.

    Together with the PID, it identifies the process uniquely.
    """
    try:
        stat = Path(f"/proc/{pid}/stat").read_text(encoding="ascii", errors="replace")
    except OSError:
        return ""
    return stat.rpartition(")")[2].split()[19]
