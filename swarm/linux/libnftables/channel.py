"""Carries messages between the owner and the helper, over a Unix stream socket.

Each message is preceded by its length. Both ends run the same interpreter, and encode their
messages with :mod:`marshal`.
"""

from __future__ import annotations

import socket
import sys

_LENGTH = 8
_DESCRIPTOR = 4
_FIRST_READ = 1 << 16
"""Size of the first read of a message, which is enough for most."""


def send(channel: socket.socket, message: bytes, descriptor: int = -1) -> None:
    """Send a message, and optionally a file descriptor. Raises OSError."""
    data = len(message).to_bytes(_LENGTH, "big") + message
    rights = []
    if descriptor >= 0:
        number = descriptor.to_bytes(_DESCRIPTOR, sys.byteorder)
        rights.append((socket.SOL_SOCKET, socket.SCM_RIGHTS, number))
    sent = channel.sendmsg([data], rights, socket.MSG_NOSIGNAL)
    if sent < len(data):
        channel.sendall(memoryview(data)[sent:], socket.MSG_NOSIGNAL)


def receive(channel: socket.socket) -> tuple[bytes, int]:
    """Return the next message and its file descriptor or -1.

    Raises:
        EOFError: the other process has closed the channel.
        OSError: the socket has failed or timed out.
    """
    data, rights, _, _ = channel.recvmsg(_FIRST_READ, socket.CMSG_SPACE(_DESCRIPTOR))
    if len(data) < _LENGTH:
        raise EOFError
    descriptor = int.from_bytes(rights[0][2], sys.byteorder) if rights else -1
    parts = [data[_LENGTH:]]
    missing = int.from_bytes(data[:_LENGTH], "big") - len(parts[0])
    while missing:
        parts.append(channel.recv(missing, socket.MSG_WAITALL))
        if not parts[-1]:
            raise EOFError
        missing -= len(parts[-1])
    return b"".join(parts), descriptor
