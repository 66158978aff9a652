"""Keeps the sockets of the containers' DNS servers open from one daemon to the next.

The daemon *parks* them in the queue of a unix socket, which it shares with a *keeper* process. While the daemon runs, the
keeper is only a shell that waits for EOF on a pipe; then it becomes :mod:`agent.dns_standby`, and answers.

The next daemon may be from a different release, so the hand-over must not change: it connects to ``dns.sock``, reads
messages as :func:`send` writes them until EOF, and sends one byte when it answers for all containers itself.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
import subprocess
import sys
from collections.abc import Collection
from pathlib import Path
from typing import Final, NamedTuple

from agent.linux.descriptors import lifted
from agent.processes import start_keeper

CONTROL_SOCKET: Final = "dns.sock"
HANDOVER_SECONDS: Final = 10.0

_BATCH: Final = 32
"""Containers in one message. Their descriptors arrive with low numbers, which are scarce."""
_MAX_MESSAGE: Final = 1 << 20
_QUEUE: Final = 64 << 20
_SO_SNDBUFFORCE: Final = 32  # asm-generic/socket.h


class Parked(NamedTuple):
    """The DNS server of a container; see :meth:`agent.dns.service.DnsService.serve`."""

    key: str
    netns: str
    networks: tuple[str, ...]
    upstreams: tuple[str, ...]
    udp: socket.socket
    tcp: socket.socket

    def close(self) -> None:
        self.udp.close()
        self.tcp.close()


def send(channel: socket.socket, servers: Collection[Parked]) -> int:
    """Send servers with their sockets; return the number of messages."""
    channel.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, _QUEUE)
    listed = list(servers)
    batches = [listed[start : start + _BATCH] for start in range(0, len(listed), _BATCH)]
    for batch in batches:
        descriptors = [sock.fileno() for each in batch for sock in (each.udp, each.tcp)]
        socket.send_fds(channel, [json.dumps([each[:4] for each in batch]).encode()], descriptors)
    return len(batches)


def receive(channel: socket.socket) -> dict[str, Parked]:
    """Return the servers that arrive until EOF or an error, by key."""
    found: dict[str, Parked] = {}
    with contextlib.suppress(OSError):
        while (message := socket.recv_fds(channel, _MAX_MESSAGE, 2 * _BATCH))[0]:
            sockets = list(map(_opened, message[1]))
            for (key, netns, networks, upstreams), udp, tcp in zip(
                json.loads(message[0]), sockets[::2], sockets[1::2], strict=False
            ):
                if key in found:  # the daemon died while it replaced the parked ones
                    found[key].close()
                found[key] = Parked(key, netns, tuple(networks), tuple(upstreams), udp, tcp)
    return found


def _opened(descriptor: int) -> socket.socket:
    sock = socket.socket(fileno=descriptor)
    sock.set_inheritable(False)
    sock.setblocking(False)
    return lifted(sock)


def _unix_socket() -> socket.socket:
    return socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)


class Keeper:
    """The keeper of this daemon, which exists while there are containers, and that of the previous one."""

    def __init__(self, run_dir: Path) -> None:
        self._path = run_dir / CONTROL_SOCKET
        self._previous: socket.socket | None = None
        self._running: tuple[subprocess.Popen[bytes], socket.socket, socket.socket] | None = None
        self._messages = 0

    def take_over(self) -> dict[str, Parked]:
        """Return the servers of an earlier daemon. Its keeper answers, too, until :meth:`relieve`. This blocks."""
        previous = _unix_socket()
        previous.settimeout(HANDOVER_SECONDS)
        try:
            previous.connect(str(self._path))
        except OSError:
            previous.close()
            return {}
        self._previous = previous
        return receive(previous)

    def relieve(self) -> None:
        """Let the earlier daemon's keeper end."""
        if self._previous is not None:
            with contextlib.suppress(OSError), self._previous:
                self._previous.send(b"1")
            self._previous = None

    def park(self, servers: Collection[Parked]) -> None:
        """Have the keeper hold exactly these servers.

        Raises:
            OSError: it cannot be started, and holds nothing.
        """
        if not servers or (self._running is not None and self._running[0].poll() is not None):
            self._stop()
        if not servers:
            return
        _, writer, reader = self._running = self._running or self._start()
        try:
            outdated, self._messages = self._messages, send(writer, servers)
            for _ in range(outdated):
                reader.recv(1)  # without room for descriptors, the kernel closes them
        except OSError:
            self._stop()
            raise

    def leave(self) -> None:
        """Leave the servers to whichever keeper has them."""
        if self._previous is not None:
            self._previous.close()
        if self._running is not None:
            (process, writer, reader), self._running, self._messages = self._running, None, 0
            writer.close()
            reader.close()
            if process.stdin is not None:
                process.stdin.close()

    def _stop(self) -> None:
        if self._running is not None:
            self._running[0].kill()
            self._running[0].wait()
            self.leave()
        self._path.unlink(missing_ok=True)

    def _start(self) -> tuple[subprocess.Popen[bytes], socket.socket, socket.socket]:
        with _unix_socket() as control, contextlib.ExitStack() as stack:
            self._path.unlink(missing_ok=True)
            control.bind(str(self._path))
            self._path.chmod(0o600)  # whoever connects gets the sockets
            control.listen()
            ends = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
            writer, reader = map(stack.enter_context, ends)
            descriptors = (reader.fileno(), control.fileno())
            arguments = map(str, (self._path.parent, os.getpid(), *descriptors))
            standby = (sys.executable, "-P", "-m", "agent.dns_standby", *arguments)
            process = start_keeper(standby, descriptors)
            stack.pop_all()
        return process, writer, reader
