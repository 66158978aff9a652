"""The protocol that passes sockets from a daemon to its keeper process and on to the next daemon.

The next daemon connects to the control socket, reads messages until EOF, and sends one byte once it
serves all the sockets that it needs. The protocol must not change, because that daemon may belong
to another release.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from agent.linux.descriptors import lifted
from swarm.linux.in_flight import send_descriptors
from swarm.linux.userns import set_buffer

DNS: Final = "dns"
API: Final = "api"
PORT: Final = "port"
GUARD: Final = "guard"
ESP: Final = "ipsec"
ORDERS: Final = "orders"
KINDS: Final = (DNS, API, ESP, PORT, GUARD, ORDERS)
QUEUE: Final = "queue"
"""The kind of a socket that has more entries to read. Only keeper processes receive one."""
READY: Final = "ready"
"""The kind of a socket that the keeper process closes as soon as it answers DNS queries."""

CONTROL_SOCKET: Final = "dns.sock"
TIMEOUT: Final = 10.0

_BATCH: Final = 32
"""Maximum number of containers whose DNS sockets are sent in one message.

Received file descriptors get low numbers, which are scarce.
"""
_MAX_MESSAGE: Final = 1 << 20
_QUEUE: Final = 64 << 20


class Held(NamedTuple):
    """A socket, or a DNS server's UDP and TCP sockets, kept open across daemon restarts.

    Attributes:
        path: a file without which the keeper closes the sockets.
        settings: a DNS server's networks and upstreams, or the command of the API process.
    """

    kind: str
    key: str
    path: str
    settings: Sequence[Sequence[str]]
    sockets: Sequence[socket.socket]

    @property
    def is_needed(self) -> bool:
        # Docker creates a directory in place of a missing mount source. These calls never raise.
        return os.path.exists(self.path) and not os.path.isdir(self.path)  # noqa: PTH110, PTH112

    @property
    def is_open(self) -> bool:
        return all(sock.fileno() >= 0 for sock in self.sockets)

    def close(self) -> None:
        for sock in self.sockets:
            sock.close()


def send(channel: socket.socket, entries: Collection[Held]) -> int:
    """Send sockets and their metadata over ``channel``, and return the number of messages.

    DNS servers are sent in batches, and all other entries in one message each.
    """
    set_buffer(channel, socket.SO_SNDBUF, _QUEUE)
    servers = [held for held in entries if held.kind == DNS]
    batches = [servers[start : start + _BATCH] for start in range(0, len(servers), _BATCH)]
    batches += [[held] for held in entries if held.kind != DNS]
    for batch in batches:
        kind = batch[0].kind
        rows = [(held.key, held.path, *held.settings) for held in batch]
        descriptors = [sock.fileno() for held in batch for sock in held.sockets]
        text = json.dumps(rows if kind == DNS else {kind: rows})
        send_descriptors(channel, text.encode(), descriptors)
    return len(batches)


def receive(channel: socket.socket) -> list[Held]:
    """Receive sockets and their metadata from ``channel`` until EOF or an error."""
    entries: dict[tuple[str, str], Held] = {}
    with contextlib.suppress(OSError):
        while True:
            data, descriptors, _, _ = socket.recv_fds(channel, _MAX_MESSAGE, 2 * _BATCH)
            if not data:
                break
            content = json.loads(data)
            sockets = [adopt(descriptor) for descriptor in descriptors]
            if isinstance(content, list):
                content = {DNS: content}
            kind, rows = content.popitem()
            groups: list[tuple[socket.socket, ...]]
            if kind == DNS:  # UDP and TCP sockets alternate.
                groups = list(zip(sockets[::2], sockets[1::2], strict=False))
            else:
                groups = [(sock,) for sock in sockets]
            for (key, path, *settings), group in zip(rows, groups, strict=False):
                if (kind, key) in entries:  # The daemon died while replacing its parked sockets.
                    entries[kind, key].close()
                entries[kind, key] = Held(kind, key, path, settings, group)
    return list(entries.values())


def receive_parked(queue: socket.socket) -> list[Held]:
    """Receive the sockets that a daemon has left in ``queue``, and in the queues within it."""
    entries = []
    for held in receive(queue):
        if held.kind == QUEUE:
            entries += receive(held.sockets[0])
            held.close()
        else:
            entries.append(held)
    return entries


def adopt(descriptor: int) -> socket.socket:
    """Wrap a received file descriptor in a non-blocking, non-inheritable socket."""
    sock = socket.socket(fileno=descriptor)
    sock.set_inheritable(False)
    sock.setblocking(False)
    return lifted(sock)


def listen(path: Path) -> socket.socket:
    """Listen on a control socket at ``path``, atomically replacing any existing one."""
    staged = path.with_suffix(".new")
    staged.unlink(missing_ok=True)
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as control:
        control.bind(str(staged))
        staged.chmod(0o600)  # Any client that connects receives the sockets.
        control.listen()
        staged.replace(path)
        return control.dup()
