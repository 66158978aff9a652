"""Sends SIGHUP to a process and its descendants, without leaving orphans.

An orphan is reparented to the container's first process. If that is PostgreSQL, it mistakes the
orphan's death by a signal for the crash of a backend. A process is therefore only signalled after
it has reaped its children. But by then a shell would be running its next command, such as the
``mv`` after an incomplete dump. So the processes are stopped with ptrace(2), and each parent
advances one system call at a time until its children are gone.

If the host forbids ptrace, only a command without children gets the signal. A daemon in a container
without the host's PID namespace sends none. ``init: true`` makes any remaining orphans harmless.
"""

from __future__ import annotations

import asyncio
import os
import signal
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import structlog

from swarm.linux import libc

EXIT_TIMEOUT: Final = 30.0
"""Timeout in seconds for a process tree to exit.

After it, parents with live children are left running.
"""

REAP_TIMEOUT: Final = 2.0
"""Time allowed for a parent to reap its dead children, in seconds. Some never do."""

_MIN_PAUSE = 0.0005
_MAX_PAUSE = 0.05
_DETACH = 17
_SYSCALL = 24
_SEIZE = 0x4206
_INTERRUPT = 0x4207
_TRACESYSGOOD: Final = 1
_SYSCALL_STOP: Final = signal.SIGTRAP | 0x80

log = structlog.get_logger(component="tasks")


async def hang_up(pid: int) -> None:
    """Send SIGHUP to a process tree, unless one of its processes ignores it (``nohup``).

    The work continues if the caller is cancelled.
    """
    # Use a separate thread, because the kernel releases all tracees when their tracer exits.
    tracer = threading.Thread(target=_Tree(pid).hang_up, name="hangup", daemon=True)
    tracer.start()
    while tracer.is_alive():  # noqa: ASYNC110  # a thread cannot be awaited
        await asyncio.sleep(_MAX_PAUSE)


def children(pid: int) -> list[int]:
    """Return the children of a process, including those that it has yet to reap."""
    pids: list[int] = []
    with suppress(FileNotFoundError, ProcessLookupError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(FileNotFoundError, ProcessLookupError):
                pids += map(int, (thread / "children").read_bytes().split())
    return pids


def local_pid(process: Path) -> int:
    """Translate a ``/proc`` entry of another PID namespace into our PID. Raises OSError."""

    def identity(directory: Path) -> tuple[Path, list[str]]:
        return (directory / "ns/pid").readlink(), _status(directory, "NSpid").split()[-1:]

    wanted = identity(process)
    for candidate in (Path("/proc", process.name), *Path("/proc").glob("[0-9]*")):
        with suppress(OSError):
            if identity(candidate) == wanted:
                return int(candidate.name)
    raise ProcessLookupError(f"{process} has ended")


@dataclass(slots=True)
class _Tracee:
    is_stopped: bool = False
    pending_signal: int = 0
    """The signal that stopped the process, to be delivered when it resumes."""
    reap_by: float = float("inf")


class _Tree:
    def __init__(self, root: int) -> None:
        self._root = root
        self._held: dict[int, _Tracee] = {}
        self._signalled: set[int] = set()

    def hang_up(self) -> None:
        try:
            self._hold(self._root)
            if any(map(_ignores_hangup, self._held)):
                return
            deadline = time.monotonic() + EXIT_TIMEOUT
            pause = _MIN_PAUSE
            while self._held and time.monotonic() < deadline:
                time.sleep(pause)
                pause = min(2 * pause, _MAX_PAUSE)
                for pid in tuple(self._held):
                    with suppress(ProcessLookupError):  # It was killed. The next round reaps it.
                        if self._advance(pid):
                            pause = _MIN_PAUSE
        except OSError as error:  # the host forbids ptrace, or a debugger is attached
            log.warning("exec.hangup.incomplete", reason=str(error))
        if self._root not in self._signalled and not children(self._root):
            with suppress(OSError):
                os.kill(self._root, signal.SIGHUP)

    def _hold(self, top: int) -> None:
        """Stop a process and its descendants with ptrace.

        A child's PID cannot be reused while its parent is stopped.
        """
        waiting = [top]
        while waiting:
            pid = waiting.pop()
            if pid in self._held or pid in self._signalled:
                continue
            try:
                libc.ptrace(_SEIZE, pid, _TRACESYSGOOD)
                self._held[pid] = _Tracee()
                libc.ptrace(_INTERRUPT, pid)
            except OSError:
                if _is_alive(pid):
                    raise
            waiting += children(pid)

    def _advance(self, pid: int) -> bool:
        """Move a traced process one step towards its exit. Return False if it has to wait.

        The step either signals the process, or lets it make one system call.
        """
        tracee = self._held[pid]
        changed, status = os.waitpid(pid, os.WNOHANG)
        if changed and not os.WIFSTOPPED(status):
            del self._held[pid]
            self._signalled.add(pid)
            return True
        if changed:
            is_signal = not status >> 16 and os.WSTOPSIG(status) != _SYSCALL_STOP
            tracee.is_stopped = True
            tracee.pending_signal = os.WSTOPSIG(status) if is_signal else 0
        unreaped = children(pid)
        living = [child for child in unreaped if child in self._held or _is_alive(child)]
        if living:
            for child in living:
                self._hold(child)
            return False
        tracee.reap_by = min(tracee.reap_by, time.monotonic() + REAP_TIMEOUT)
        is_due = not unreaped or time.monotonic() > tracee.reap_by
        if not tracee.is_stopped:
            if is_due:
                libc.ptrace(_INTERRUPT, pid)
            return False
        tracee.is_stopped = False
        if is_due:
            os.kill(pid, signal.SIGHUP)
            os.kill(pid, signal.SIGCONT)  # for a suspended job
            libc.ptrace(_DETACH, pid, tracee.pending_signal)
            del self._held[pid]
            self._signalled.add(pid)
        else:
            libc.ptrace(_SYSCALL, pid, tracee.pending_signal)
        return True


def _is_alive(pid: int) -> bool:
    return _status(Path(f"/proc/{pid}"), "State")[:1] not in {"", "Z", "X"}


def _ignores_hangup(pid: int) -> bool:
    ignored = int(_status(Path(f"/proc/{pid}"), "SigIgn") or "0", 16)
    return bool(ignored & 1 << (signal.SIGHUP - 1))


def _status(process: Path, field: str) -> str:
    """Return a field of a process's status; empty if the process is gone."""
    try:
        text = (process / "status").read_bytes().decode(errors="replace")
    except (FileNotFoundError, ProcessLookupError):
        return ""
    return text.partition(f"\n{field}:\t")[2].partition("\n")[0]
