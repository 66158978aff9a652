"""Runs the TLS listener for port 2377 in a separate process, called the front.

A TLS handshake takes about a millisecond of CPU time, and anybody can start one. In the manager's
process, a flood of them would delay Raft's heartbeats until another manager is elected.

:meth:`Front.fork` creates the process before the manager has threads or an event loop, so that the
two share most of their memory. It waits for commands on a socket, and ends with the manager.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import socket
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, Final, NoReturn

import structlog
import uvloop

from swarm.errors import HostError
from swarm.identity.certs import Credentials
from swarm.net.listener import TlsListener, bind
from swarm.net.tls import server_context
from swarm.process import stderr
from swarm.process.name import set_process_name

MAX_COMMAND: Final = 128 * 1024
"""Maximum size of a command to the front process, in bytes. Certificates take a few KiB."""

NAMES_AT_ONCE: Final = 1000
"""Maximum number of member names in one command to the front process."""

MAX_SOCKETS: Final = 16
BUSY_SECONDS: Final = 1.0
"""Minimum interval between the front process's overload reports, in seconds."""

_BUSY: Final = b"busy"
_ENDED: Final = "the process that serves the manager's port has ended"
STOP_SECONDS: Final = 5.0

log = structlog.get_logger(__name__)


class Front:
    """The manager's control connection to the front process, which terminates TLS."""

    def __init__(self, control: socket.socket) -> None:
        self._control = control

    @classmethod
    def fork(cls) -> Front:
        """Fork the front process. This must be called before any thread is started."""
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        if os.fork() == 0:
            ours.close()
            _run(theirs)
        theirs.close()
        return cls(ours)

    def listener(
        self, *, directory: Path, credentials: Credentials, listen: Sequence[tuple[str, int]]
    ) -> RemoteListener:
        """Create a TLS listener that runs in the front process. Only one may run at a time."""
        return RemoteListener(self._control, directory, credentials, listen)


class RemoteListener:
    """A proxy for a :class:`TlsListener` that runs in the front process."""

    def __init__(
        self,
        control: socket.socket,
        directory: Path,
        credentials: Credentials,
        listen: Sequence[tuple[str, int]],
    ) -> None:
        server_context(credentials)
        self.on_busy: Callable[[], None] = lambda: None
        """Called when the listener is overloaded. See :class:`TlsListener`."""
        self._control = control
        self._directory = directory
        self._credentials = credentials
        self._refused: set[str] = set()
        self._listen = tuple(listen)
        self._sockets: list[socket.socket] = []
        self._running = False

    def bind(self) -> None:
        """Bind the listening sockets. See :meth:`TlsListener.bind`."""
        if not self._sockets:
            self._sockets = bind(self._listen)

    def reload(self, credentials: Credentials) -> None:
        """Replace the TLS credentials. See :meth:`TlsListener.reload`."""
        server_context(credentials)
        self._credentials = credentials
        if self._running:
            self._send({"reload": _encode_credentials(credentials)})

    def refuse(self, members: Iterable[str]) -> None:
        """Stop accepting these members' certificates. See :meth:`TlsListener.refuse`."""
        members = tuple(members)
        self._refused.update(members)
        if self._running:
            for start in range(0, len(members), NAMES_AT_ONCE):
                self._send({"refuse": members[start : start + NAMES_AT_ONCE]})

    def disconnect(self, members: Sequence[str]) -> None:
        """Close these members' connections. See :meth:`TlsListener.disconnect`."""
        if self._running:
            for start in range(0, len(members), NAMES_AT_ONCE):
                self._send({"disconnect": members[start : start + NAMES_AT_ONCE]})

    async def run(self) -> None:
        """Accept connections in the front process until cancelled.

        Raises:
            HostError: the port cannot be bound, or the front process has exited.
        """
        loop = asyncio.get_running_loop()
        self.bind()
        answer: asyncio.Future[None] = loop.create_future()

        def receive() -> None:
            # The front exited with unread commands.
            with contextlib.suppress(ConnectionResetError):
                if self._control.recv(MAX_COMMAND) == _BUSY:
                    self.on_busy()
                    return
            loop.remove_reader(self._control.fileno())
            if not answer.done():
                answer.set_result(None)

        start = {
            "directory": str(self._directory),
            "credentials": _encode_credentials(self._credentials),
        }
        self._send({"start": start}, self._sockets)
        for sock in self._sockets:
            sock.close()
        self._running = True
        self.refuse(self._refused)
        loop.add_reader(self._control.fileno(), receive)
        try:
            await asyncio.wait({answer})
            raise HostError(_ENDED)
        finally:
            self._running = False
            if not answer.done():
                self._send({"stop": True})
                await asyncio.wait({answer}, timeout=STOP_SECONDS)
            loop.remove_reader(self._control.fileno())

    def _send(self, command: dict[str, Any], sockets: Sequence[socket.socket] = ()) -> None:
        try:
            data = json.dumps(command).encode()
            socket.send_fds(self._control, [data], [sock.fileno() for sock in sockets])
        except ConnectionError as error:
            raise HostError(_ENDED) from error
        except OSError as error:
            raise HostError(f"the process that serves the manager's port: {error}") from error


def _encode_credentials(credentials: Credentials) -> list[str]:
    """Convert credentials to a JSON-serializable list of PEM strings."""
    parts = credentials.root_pem, credentials.cert_pem or b"", credentials.key_pem or b""
    return [pem.decode("ascii") for pem in parts]


def _credentials(plain: list[str]) -> Credentials:
    root, cert, key = (pem.encode("ascii") for pem in plain)
    return Credentials(root_pem=root, cert_pem=cert, key_pem=key)


# The functions below run in the front process.


def _run(control: socket.socket) -> None:
    """Run the front process, which executes the manager's commands. This never returns."""
    try:
        # The manager still needs the port while it transfers its leadership.
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, signal.SIG_IGN)
        set_process_name("swarm-front")
        control.setblocking(False)
        stderr.write_in_background()
        uvloop.run(_serve_commands(control))
    except BaseException:  # Log it. The manager notices the exit.
        log.exception("front.failed")
    finally:
        _exit(1)


def _exit(status: int) -> NoReturn:
    stderr.drain()
    os._exit(status)


def _end_if_failed(listener: asyncio.Task[None]) -> None:
    if not listener.cancelled():
        log.error("front.failed", exc_info=listener.exception())
        _exit(1)


async def _serve_commands(control: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    reported = -BUSY_SECONDS

    def report_busy() -> None:
        nonlocal reported
        if loop.time() - reported >= BUSY_SECONDS:
            reported = loop.time()
            with contextlib.suppress(OSError):  # The socket is full, or the manager has exited.
                control.send(_BUSY)

    listener: TlsListener | None = None
    running: asyncio.Task[None] | None = None
    loop.add_reader(control.fileno(), readable.set)
    while True:
        await readable.wait()
        readable.clear()
        try:
            data, descriptors, _, _ = socket.recv_fds(control, MAX_COMMAND, MAX_SOCKETS)
        except BlockingIOError:
            continue
        if not data:  # the manager has ended
            _exit(0)
        command = json.loads(data)
        if "start" in command:
            start = command["start"]
            listener = TlsListener(
                directory=Path(start["directory"]),
                credentials=_credentials(start["credentials"]),
                sockets=[socket.socket(fileno=descriptor) for descriptor in descriptors],
            )
            listener.on_busy = report_busy
            running = loop.create_task(listener.run())
            running.add_done_callback(_end_if_failed)
        assert listener is not None and running is not None  # noqa: S101, PT018  # it was started
        if "reload" in command:
            listener.reload(_credentials(command["reload"]))
        if "refuse" in command:
            listener.refuse(command["refuse"])
        if "disconnect" in command:
            listener.disconnect(command["disconnect"])
        if "stop" in command:
            running.cancel()
            await asyncio.wait({running})
            control.send(b"stopped")
