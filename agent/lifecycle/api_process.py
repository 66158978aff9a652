"""Starts and retires the API process, whose connections outlive the daemon.

SIGTERM *retires* the process: it stops accepting clients, and then renames its pid file. From that
moment, another process may start. The retired one exits once it carries no more connections.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import threading
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Final

import structlog

from agent.lifecycle import processes
from agent.lifecycle.processes import STOP_TIMEOUT, Process, is_readable, readable
from agent.watched import seconds_to_next_poll
from swarm.contract import API_PID_FILE, RETIRED_API_PID_FILE
from swarm.linux import libc
from swarm.release import version

POLL_SECONDS: Final = 1.0
"""Interval for checking whether a signal from someone else has retired the process."""

_RETIRING_POLL_SECONDS: Final = 0.02

log = structlog.get_logger(component="processes")


class ApiProcess:
    """Controls the process that accepts the Docker API's clients for the daemon in ``run_dir``."""

    def __init__(self, run_dir: Path) -> None:
        self._run_dir = run_dir
        self._pid_path = run_dir / API_PID_FILE

    async def run(self, command: Sequence[str], sockets: Collection[int]) -> int | None:
        """Start a process that retires when this call is cancelled or the caller dies.

        Return its exit code, or None if it has retired but still runs. Raise HostError if it cannot
        be started.
        """
        env = os.environ | {"SWARM_API_PARENT": str(os.getpid())}
        process = self._start(command, sockets, env)
        try:
            await self._wait(process)
        except asyncio.CancelledError:
            await self._retire(process)
            raise
        finally:
            code = self._release(process)
        return code

    async def run_detached(self, command: Sequence[str], listener: int) -> None:
        """Adopt or start a process that goes on without the caller, and wait until it retires.

        Cancellation leaves it running. Raise HostError if it cannot be started.
        """
        recorded = processes.open_recorded(self._pid_path)
        if recorded is None:
            command = (*command, "--listen-fd", str(listener))
            recorded = self._start(command, [listener], os.environ), version()
        process, its_version = recorded
        try:
            if its_version == version():
                await self._wait(process)
            else:
                await self._retire(process)
        finally:
            self._release(process)

    async def retire(self) -> None:
        """Retire the process that a keeper or an earlier daemon has left, if there is one."""
        if recorded := processes.open_recorded(self._pid_path):
            process, _ = recorded
            try:
                await self._retire(process)
            finally:
                self._release(process)

    def kill_all(self) -> None:
        """Kill the current process and all retired ones, and wait for their end. This blocks."""
        for pattern in (API_PID_FILE, RETIRED_API_PID_FILE.format(pid="*")):
            for path in self._run_dir.glob(pattern):
                processes.kill(path)
                path.unlink(missing_ok=True)

    def _start(
        self, command: Sequence[str], sockets: Collection[int], env: Mapping[str, str]
    ) -> Process:
        process = processes.start(command, self._pid_path, env=env, descriptors=sockets)
        self._retired_path(process).unlink(missing_ok=True)  # A killed process had the same PID.
        return process

    def _retired_path(self, process: Process) -> Path:
        return self._run_dir / RETIRED_API_PID_FILE.format(pid=process.pid)

    def _is_accepting(self, process: Process) -> bool:
        return not self._retired_path(process).exists() and not is_readable(process.fd)

    async def _wait(self, process: Process) -> None:
        while self._is_accepting(process):
            await readable(process.fd, within=seconds_to_next_poll(POLL_SECONDS))

    async def _retire(self, process: Process) -> None:
        """Make a process stop accepting clients. If it hangs, kill it, to free the API's port."""
        clock = asyncio.get_running_loop().time
        for number in (signal.SIGTERM, signal.SIGKILL):
            with contextlib.suppress(ProcessLookupError):
                libc.pidfd_send_signal(process.fd, number)
            deadline = clock() + STOP_TIMEOUT
            while clock() < deadline:
                await readable(process.fd, within=_RETIRING_POLL_SECONDS)
                if not self._is_accepting(process):
                    return
            log.warning("engineapi.unresponsive", pid=process.pid, signal=number.name)

    def _release(self, process: Process) -> int | None:
        """Stop watching a process, and return its exit code if that is known."""
        os.close(process.fd)
        if process.child is None:
            return None
        code = process.child.poll()
        if code is None:
            threading.Thread(target=process.child.wait, name="reaper", daemon=True).start()
        return code
