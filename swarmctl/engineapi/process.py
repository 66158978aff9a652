"""The API process, started by the daemon."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import signal
import socket
from collections.abc import Callable
from pathlib import Path

import uvloop

from swarm.contract import API_PID_FILE, RETIRED_API_PID_FILE
from swarm.linux import libc
from swarm.linux.shutdown import is_shutting_down
from swarm.process.footprint import imported
from swarm.process.log import LEVELS, configure
from swarmctl.engineapi.server import ApiServer
from swarmctl.engineapi.transport.streams import race


def main() -> int:
    """Serve, and return the exit code. SIGTERM, SIGINT or the parent's exit retires the server."""
    parser = argparse.ArgumentParser(prog="python -m swarmctl.engineapi", description=__doc__)
    parser.add_argument("--daemon", type=Path, required=True, help="the daemon's socket")
    parser.add_argument("--engine", type=Path, action="append", default=[])
    parser.add_argument("--listen-fd", type=int, required=True, help="descriptor of the socket")
    parser.add_argument("--tls-fd", type=int, help="descriptor of the socket for remote clients")
    parser.add_argument("--tls-files", type=Path, nargs=3, default=(), help="CA, certificate, key")
    parser.add_argument("--name", action="append", default=[], help="for the server's certificate")
    parser.add_argument("--log-level", choices=LEVELS, default="info")
    options = parser.parse_args()
    configure(level=options.log_level)
    imported()
    server = ApiServer(
        socket.socket(fileno=options.listen_fd),
        options.daemon,
        options.engine,
        remote=None if options.tls_fd is None else socket.socket(fileno=options.tls_fd),
        names=options.name,
        tls_files=options.tls_files,
    )
    pid_path = options.daemon.with_name(API_PID_FILE)
    retired_path = pid_path.with_name(RETIRED_API_PID_FILE.format(pid=os.getpid()))

    def report_retirement() -> None:
        with contextlib.suppress(FileNotFoundError):
            pid_path.replace(retired_path)

    try:
        uvloop.run(_serve(server, report_retirement))
    finally:
        retired_path.unlink(missing_ok=True)
    return 0


async def _serve(server: ApiServer, on_retired: Callable[[], None]) -> None:
    loop = asyncio.get_running_loop()
    signalled = asyncio.Event()

    def on_signal() -> None:
        server.retire()
        signalled.set()

    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, on_signal)
    # Retire if the daemon crashes, so that clients queue on the socket until it restarts.
    if parent := os.environ.get("SWARM_API_PARENT"):
        try:
            ended = libc.pidfd_open(int(parent))

            def parent_exited() -> None:
                loop.remove_reader(ended)
                server.retire()

            loop.add_reader(ended, parent_exited)
        except ProcessLookupError:
            server.retire()
    await race(server.run(on_retired), _wait_for_shutdown(signalled))


async def _wait_for_shutdown(signalled: asyncio.Event) -> None:
    """Return after a signal that belongs to the host's shutdown, when no successor will come."""
    while True:
        await signalled.wait()
        signalled.clear()
        if await asyncio.to_thread(is_shutting_down):
            return
