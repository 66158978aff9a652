"""Passes idle client connections to the next API process.

If a stopping process closed them, a request that is on its way would be lost. Instead, it connects
to ``docker.sock`` itself and sends their descriptors. They wait in the socket's backlog, which
outlives the daemon, until the next process accepts that *carrier* connection. The kernel closes
them if the socket is closed.
"""

from __future__ import annotations

import secrets
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import structlog

from swarm.linux.in_flight import send_descriptors
from swarm.net.sockets import connect_unix

_CARRIER_PREFIX: Final = "overswarm-api-handover-"
_MAX_DESCRIPTORS: Final = 253  # SCM_MAX_FD
_RECEIVE_SECONDS: Final = 1.0
"""Timeout for reading a carrier. It matters only if the previous process is still stopping."""

log = structlog.get_logger(component="engineapi")


async def send(path: Path, clients: Sequence[socket.socket]) -> None:
    """Queue connections on the listening socket at ``path``, and close this process's copies."""
    descriptors = [client.fileno() for client in clients]
    try:
        for start in range(0, len(descriptors), _MAX_DESCRIPTORS):
            name = _CARRIER_PREFIX + secrets.token_hex(8)
            with await connect_unix(path, name=name) as carrier:
                send_descriptors(carrier, b"\n", descriptors[start : start + _MAX_DESCRIPTORS])
    except OSError as error:
        log.warning("carrier.failed", reason=str(error))
    finally:
        for client in clients:
            client.close()


def is_carrier(address: str | bytes) -> bool:
    """Return whether a peer address belongs to an API process that is handing over its clients."""
    return isinstance(address, bytes) and address.startswith(f"\0{_CARRIER_PREFIX}".encode())


def receive(carrier: socket.socket) -> list[socket.socket]:
    """Receive client sockets from a carrier connection, and close that connection."""
    try:
        with carrier:
            carrier.settimeout(_RECEIVE_SECONDS)
            _, descriptors, _, _ = socket.recv_fds(carrier, 1, _MAX_DESCRIPTORS)
        return [socket.socket(fileno=descriptor) for descriptor in descriptors]
    except OSError as error:
        log.warning("carrier.failed", reason=str(error))
        return []
