"""SCTP servers and clients with real sockets. The kernel needs its SCTP module for them."""

from __future__ import annotations

import contextlib
import random
import socket
import threading
from pathlib import Path

from support.namespaces.packets import PATIENCE, family, receive, servers

_associations: dict[object, socket.socket] = {}


def _socket(address: str) -> socket.socket:
    sock = socket.socket(family(address), socket.SOCK_STREAM, socket.IPPROTO_SCTP)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    return sock


def shorten_timers() -> None:
    """Make this namespace's new sockets send heartbeats about twice a second."""
    _socket("::").close()  # This loads the module.
    for name, milliseconds in (("rto_min", 200), ("rto_initial", 200), ("hb_interval", 300)):
        Path("/proc/sys/net/sctp", name).write_text(str(milliseconds))


def serve(port: int, address: str = "::") -> None:
    """Tell each client its address, and then echo its messages."""
    listener = _socket(address)
    listener.bind((address, port))
    listener.listen()
    servers.append(listener)

    def accept() -> None:
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=talk, args=listener.accept(), daemon=True).start()

    def talk(association: socket.socket, peer: tuple[str, int]) -> None:
        with contextlib.suppress(OSError), association:
            association.send(peer[0].removeprefix("::ffff:").encode())
            while data := association.recv(65536):
                association.sendall(data)

    threading.Thread(target=accept, daemon=True).start()


def connect(
    address: str, port: int, source: tuple[str, int] | None = None, timeout: float = PATIENCE
) -> str:
    """Open an association and keep it. Return the address that the server sees, or the error."""
    sock = _socket(address)
    sock.settimeout(timeout)
    if source:
        sock.bind(source)
    try:
        sock.connect((address, port))
        seen = sock.recv(99).decode()
    except OSError as error:
        sock.close()
        return type(error).__name__
    _associations[address, port, sock.getsockname()[1]] = sock
    return seen


def broken(size: int, timeout: float = PATIENCE) -> dict[object, str]:
    """Have a message echoed on every association, and return the errors."""
    errors = {}
    message = random.randbytes(size)
    for key, sock in _associations.items():
        sock.settimeout(timeout)
        try:
            sock.sendall(message)
            if receive(sock, size) != message:
                errors[key] = "wrong content"
        except OSError as error:
            errors[key] = repr(error)
    return errors


def close_all() -> None:
    while _associations:
        _associations.popitem()[1].close()


def count_associations() -> int:
    return len(Path("/proc/thread-self/net/sctp/assocs").read_text().splitlines()) - 1


def open_from_listener(own_port: int, address: str, port: int) -> str:
    """Open an association from a listening one-to-many socket, and return the first message."""
    with socket.socket(family(address), socket.SOCK_SEQPACKET, socket.IPPROTO_SCTP) as sock:
        sock.settimeout(PATIENCE)
        sock.bind(("", own_port))
        sock.listen()
        sock.sendto(b"?", (address, port))
        return sock.recv(99).decode()
