"""Shows a restarted daemon that this manager's event loops still run."""

from __future__ import annotations

import contextlib
import socket
from pathlib import Path

import structlog

from manager.process.manager import Manager
from manager.raft import RaftThread
from swarm.contract import MANAGER_LIVENESS_SOCKET
from swarm.errors import HostError
from swarm.net.sockets import listen_unix, serve

log = structlog.get_logger(__name__)


async def answer_probes(manager: Manager, run_dir: Path) -> None:
    """Once the manager has loaded, send one byte to each client, until cancelled.

    The answer needs neither the disk nor a quorum, because a restart would bring back neither.
    """

    async def answer(client: socket.socket, _: object) -> None:
        if isinstance(manager.replication, RaftThread):
            await manager.replication.ping()
        with contextlib.suppress(OSError):  # The daemon has stopped waiting.
            client.send(b"1")

    def failed(error: Exception) -> None:
        log.warning("liveness.unavailable", reason=str(error))

    await manager.started.wait()
    path = run_dir / MANAGER_LIVENESS_SOCKET
    try:
        with listen_unix(path) as listener:
            await serve(listener, answer, failed)
    except HostError as error:
        failed(error)
    finally:
        path.unlink(missing_ok=True)
