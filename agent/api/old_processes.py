"""Withdraws access from TLS clients that a retired API process of release 0.12 still serves.

Such a process does not read the daemon's announcement (:mod:`swarm.docker.tls_port`), and does not
reveal its clients' certificates. So it is killed unless all of its clients keep their access.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import structlog

from agent.lifecycle import processes
from agent.linux import sockets
from swarm.contract import RETIRED_API_PID_FILE
from swarm.docker.process import read_strings
from swarm.docker.tls_port import TlsPort
from swarm.errors import HostError

HANDOVER_SECONDS: Final = 5.0
"""Time for such a process to pass its local clients on before it is killed."""

_RELEASE: Final = "0.12."
"""Earlier releases have no retired processes."""
_ESTABLISHED: Final = "01"  # TCP_ESTABLISHED, net/tcp_states.h
_CLOSE_WAIT: Final = "08"

log = structlog.get_logger(component="api")


async def enforce(run_dir: Path, port: TlsPort) -> None:
    """Kill each of these processes that has a client which ``port`` may not admit."""
    if paths := await asyncio.to_thread(lambda: list(_offenders(run_dir, port))):
        await asyncio.sleep(HANDOVER_SECONDS)
    for path in paths:
        if await asyncio.to_thread(processes.kill, path):
            log.warning("engineapi.retired.killed", reason="the TLS port's settings have changed")
            path.unlink(missing_ok=True)


def _offenders(run_dir: Path, port: TlsPort) -> Iterator[Path]:
    for path in run_dir.glob(RETIRED_API_PID_FILE.format(pid="*")):
        if recorded := processes.open_recorded(path):
            process, release = recorded
            os.close(process.fd)
            with contextlib.suppress(OSError):  # It has ended.
                proc = Path(f"/proc/{process.pid}")
                is_old = str(release).startswith(_RELEASE)
                if is_old and not _keeps_access(proc, path.stat().st_mtime, port):
                    yield path


def _keeps_access(proc: Path, started: float, port: TlsPort) -> bool:
    arguments = read_strings(proc / "cmdline")
    addresses = _server_addresses(proc) if "--tls-fd" in arguments else []
    if not addresses:
        return True
    if not all(port.listens_on(*address) for address in addresses):
        return False
    if "--tls-files" not in arguments:  # The process itself checks the swarm's certificates.
        return True
    old_ca = Path(arguments[arguments.index("--tls-files") + 1])
    if port.files is None or port.files.tlscacert != old_ca:
        return False
    try:
        port.files.load()
        return max(old_ca.stat().st_ctime, old_ca.lstat().st_ctime) < started
    except (HostError, OSError):
        return False


def _server_addresses(proc: Path) -> list[tuple[str, int]]:
    """Return the local address of each TCP connection on which a process can send."""
    descriptors = set()
    for link in (proc / "fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            descriptors.add(str(link.readlink()))
    addresses = []
    for table in (proc / "net").glob("tcp*"):
        for line in table.read_text().splitlines():
            for state in (_ESTABLISHED, _CLOSE_WAIT):
                for entry in sockets.parse([line], "tcp", state):
                    if f"socket:[{entry.inode}]" in descriptors:
                        addresses.append((str(entry.ip), entry.port))
    return addresses
