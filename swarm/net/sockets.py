"""Helpers for TCP and unix sockets and for ``host:port`` strings."""

from __future__ import annotations

import asyncio
import errno
import ipaddress
import os
import socket
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any, Final, NamedTuple

from swarm.errors import HostError, InvalidArgumentError
from swarm.linux import ipv6
from swarm.util.ip import MAX_CONTROL_PACKET

WILDCARDS: Final = ("0.0.0.0", "::")

BACKLOG: Final = 512
MAX_UNIX_PATH: Final = 107
"""Maximum length of a unix socket path: the size of ``sun_path`` minus the terminating NUL."""

ACCEPT_PAUSE: Final = 0.2
"""Seconds to stop accepting connections after running out of file descriptors or memory."""

READY_PAUSE: Final = 0.02
"""Seconds before a busy server checks again whether it can accept connections."""

CONNECT_TRIES: Final = 100
CONNECT_PAUSE: Final = 0.02

_IPV6_TCP_HEADERS: Final = 60
_ACCEPT_BATCH: Final = 16
_OUT_OF_RESOURCES: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})
_ESTABLISHED: Final = 1
"""``TCP_ESTABLISHED`` in the kernel's ``tcp_states.h``."""

_NO_IPV6: Final = frozenset({errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL, errno.EPROTONOSUPPORT})


# Addresses


def split_target(target: str) -> tuple[str, int]:
    """Split ``host:port`` or ``[ipv6]:port``.

    Raises:
        InvalidArgumentError: the target is malformed, or the port is out of range.
    """
    host, colon, port = target.rpartition(":")
    bracketed = host.startswith("[") and host.endswith("]")
    if bracketed:
        host = host[1:-1]
    is_numeric_port = port.isascii() and port.isdigit() and len(port) <= 5
    if not colon or not host or not is_numeric_port:
        raise InvalidArgumentError(f"{target[:256]!r} is not host:port")
    if not 1 <= int(port) <= 65535:
        raise InvalidArgumentError(f"port {port} is not between 1 and 65535")
    if "://" in host and not bracketed:
        plain = target.partition("://")[2]
        raise InvalidArgumentError(f"write the address without a scheme: {plain[:256]}")
    if ":" in host and not bracketed:
        raise InvalidArgumentError(f"write the IPv6 address in brackets: [{host[:256]}]:{port}")
    return host, int(port)


def join_address(host: str, port: int) -> str:
    """Return ``ip:port``, with IPv6 in brackets and IPv4-mapped addresses as IPv4."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return f"{host}:{port}"
    if isinstance(address, ipaddress.IPv6Address):
        mapped = address.ipv4_mapped
        return f"{mapped}:{port}" if mapped is not None else f"[{host}]:{port}"
    return f"{host}:{port}"


# Servers


def listen_tcp(host: str, port: int) -> list[socket.socket]:
    """Listen on a TCP address. An empty host means all IPv4 and IPv6 addresses.

    Port 0 lets the kernel choose a port, the same one for both versions.

    Raises:
        HostError: an address cannot be bound.
    """
    if host:
        return [_listen_tcp(host, port)]
    first = _listen_tcp("0.0.0.0", port)
    try:
        _, bound_port = first.getsockname()
        return [first, _listen_tcp("::", bound_port)]
    except HostError as error:
        cause = error.__cause__
        if isinstance(cause, OSError) and cause.errno in _NO_IPV6:
            return [first]
        first.close()
        raise


def listen_dual_stack(host: str, port: int) -> socket.socket:
    """Listen as Go programs do: either wildcard address stands for both IP versions.

    Raises:
        HostError: the address cannot be bound.
    """
    if host in WILDCARDS:
        host = "::" if ipv6.kernel_has_ipv6() else "0.0.0.0"
    return _listen_tcp(host, port, is_ipv6_only=False)


def _listen_tcp(host: str, port: int, *, is_ipv6_only: bool = True) -> socket.socket:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    listener: socket.socket | None = None
    try:
        listener = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, is_ipv6_only)
        limit_segments(listener)
        listener.bind((host, port))
        listener.listen(BACKLOG)
    except OSError as error:
        if listener is not None:
            listener.close()
        reason = os.strerror(error.errno).lower() if error.errno else str(error)
        if error.errno == errno.EAFNOSUPPORT and not ipv6.kernel_has_ipv6():
            reason = f"{ipv6.DISABLED}; use an IPv4 address, or {ipv6.REMEDY}"
        raise HostError(f"cannot listen on {join_address(host, port)}: {reason}") from error
    return listener


def listen_unix(path: Path, *, mode: int | None = None) -> socket.socket:
    """Listen on a unix socket, replacing any stale socket file.

    Outside a private directory, pass a ``mode``. It applies before anyone can connect.

    Raises:
        HostError: it cannot be bound.
    """
    check_unix_path(path)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    try:
        path.unlink(missing_ok=True)
        listener.bind(os.fspath(path))
        if mode is not None:
            path.chmod(mode)
        listener.listen(BACKLOG)
    except OSError as error:
        listener.close()
        raise HostError(f"cannot listen on {path}: {error.strerror}") from error
    return listener


async def serve(
    listener: socket.socket,
    handle: Callable[[socket.socket, Any], Coroutine[Any, Any, None]],
    on_error: Callable[[OSError], None],
    is_ready: Callable[[], bool] = lambda: True,
) -> None:
    """Accept connections and handle each in a task, until cancelled; the listener stays open.

    uvloop closes its own servers for good when accepting fails for lack of descriptors or memory.

    Args:
        listener: a non-blocking listening socket.
        handle: called with each connection, which it owns, and the peer's address. It must not
            raise exceptions.
        on_error: called when the process has run out of descriptors or memory. Accepting then
            pauses, because the waiting connection would keep the event loop busy.
        is_ready: while it returns False, connections wait in the backlog.
    """
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle | None = None

    def start(sock: socket.socket, address: Any) -> None:
        task = group.create_task(handle(sock, address))
        task.add_done_callback(lambda _: sock.close())  # in case it is cancelled before it begins

    def pause(seconds: float) -> None:
        nonlocal timer
        loop.remove_reader(listener.fileno())
        timer = loop.call_later(seconds, resume)

    def resume() -> None:
        loop.add_reader(listener.fileno(), accept)

    def accept() -> None:
        for _ in range(_ACCEPT_BATCH):
            if not is_ready():
                pause(READY_PAUSE)
                return
            try:
                sock, address = listener.accept()
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno not in _OUT_OF_RESOURCES:
                    continue  # the client has closed the connection already
                pause(ACCEPT_PAUSE)
                on_error(error)
                return
            sock.setblocking(False)
            start(sock, address)

    async with asyncio.TaskGroup() as group:
        resume()
        try:
            await loop.create_future()
        finally:
            if timer is not None:
                timer.cancel()
            loop.remove_reader(listener.fileno())


# Clients


async def connect_unix(path: Path, *, name: str | None = None) -> socket.socket:
    """Connect to a unix socket, binding first to the abstract address ``name`` if it is given.

    If the backlog is full, a non-blocking connect on a unix socket fails with EAGAIN. Event loops
    mistake that for a connection in progress, as it would be with TCP, so this function retries by
    itself.

    Raises:
        OSError: nobody listens there, or the backlog stays full for two seconds.
    """
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    try:
        if name is not None:
            sock.bind(b"\0" + name.encode("ascii"))
        tries = 1
        code = sock.connect_ex(os.fspath(path))
        while code == errno.EAGAIN and tries < CONNECT_TRIES:
            tries += 1
            await asyncio.sleep(CONNECT_PAUSE)
            code = sock.connect_ex(os.fspath(path))
    except BaseException:
        sock.close()
        raise
    if code:
        sock.close()
        raise OSError(code, os.strerror(code), os.fspath(path))
    return sock


def has_hung_up(sock: socket.socket) -> bool:
    """Return whether the peer has closed a TCP connection, even if there is unread data."""
    return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] != _ESTABLISHED


def is_retransmitting(sock: socket.socket) -> bool:
    """Return whether a TCP connection has data that its peer's kernel is late to acknowledge."""
    # The kernel counts probes instead of retransmissions if it could not send the data at all.
    retransmissions, probes = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 4)[2:]
    return retransmissions + probes > 0


class TcpTimers(NamedTuple):
    """Decides when the kernel gives up on a connection. Times are in seconds."""

    idle: int
    """Silence before the first keepalive probe."""
    interval: int
    probes: int
    ack_timeout: float
    """See :func:`set_ack_timeout`. It also cuts off a peer that does not read. Zero disables it."""


NODE_TIMERS: Final = TcpTimers(idle=30, interval=10, probes=3, ack_timeout=60)
"""Timers that detect a dead peer after about a minute."""


def tune(sock: socket.socket, timers: TcpTimers = NODE_TIMERS) -> None:
    """Enable TCP_NODELAY and keepalives."""
    for level, option, value in (
        (socket.IPPROTO_TCP, socket.TCP_NODELAY, 1),
        (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
        (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, timers.idle),
        (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, timers.interval),
        (socket.IPPROTO_TCP, socket.TCP_KEEPCNT, timers.probes),
    ):
        sock.setsockopt(level, option, value)
    set_ack_timeout(sock, timers.ack_timeout)


def limit_segments(sock: socket.socket) -> None:
    """Keep a TCP connection's packets within ``MAX_CONTROL_PACKET``, in both directions.

    Call it before ``connect`` or ``listen``. The handshake passes the limit to the peer, so it also
    holds for Docker and for older releases.
    """
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, MAX_CONTROL_PACKET - _IPV6_TCP_HEADERS)


def set_ack_timeout(sock: socket.socket, seconds: float) -> None:
    """Make a TCP connection fail if its data or SYN is unacknowledged for ``seconds``.

    Unlike a timer in this process, that does not mistake a busy process on either side for a lost
    packet.
    """
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, round(seconds * 1000))


# Files


def check_unix_path(path: Path) -> Path:
    """Check that a unix socket path is within the kernel's length limit, and return it.

    Raises:
        HostError: it is too long.
    """
    length = len(os.fsencode(path))
    if length > MAX_UNIX_PATH:
        raise HostError(
            f"the socket path {path} has {length} bytes, the kernel allows {MAX_UNIX_PATH}: "
            "choose a shorter run directory"
        )
    return path
