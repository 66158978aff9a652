"""Carries many socket connections over one pair of pipes.

Opening a stream costs no round trip. Each stream has a window of its own, so that a client that
does not read delays no other. Both ends send heartbeats, and give up on a silent peer.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import queue
import select
import socket
import struct
import time
from collections.abc import Callable
from enum import IntEnum
from functools import partial
from threading import Condition, Lock, Thread
from typing import Final

SILENCE_SECONDS: Final = 30.0
"""Time without any data from the peer after which the connection counts as lost."""

WINDOW: Final = 2 << 20
"""Number of a stream's bytes that may be sent before the peer has passed them on."""

MAX_PAYLOAD: Final = 64 << 10

_HEARTBEATS: Final = 6  # in each period of allowed silence
_HEADER: Final = struct.Struct("!BII")  # kind, stream, length of the payload
_COUNT: Final = struct.Struct("!I")


class _Kind(IntEnum):
    HEARTBEAT = 0
    OPEN = 1
    """Connect a new stream to the target that the payload names."""
    DATA = 2
    END = 3
    """The sender will send no more data on this stream."""
    STOP = 4
    """The sender can pass on no more data of this stream."""
    CREDIT = 5
    """The sender has passed on the number of bytes in the payload."""


class Multiplexer:
    """One end of a connection. Its threads are daemons: the process is expected to end with it.

    Args:
        source: the descriptor from which the peer's frames are read.
        sink: the descriptor to which frames are written.
        connect: returns a connection to a named target, or raises OSError. Without it, the peer
            can open no stream.
        silence: replaces :data:`SILENCE_SECONDS`.
    """

    def __init__(
        self,
        source: int,
        sink: int,
        connect: Callable[[str], socket.socket] | None = None,
        *,
        silence: float = SILENCE_SECONDS,
    ) -> None:
        self._source = source
        self._sink = sink
        self._connect = connect
        self._silence = silence
        self._sending = Lock()
        self._numbers = itertools.count(1)
        self._streams: dict[int, _Stream] = {}

    def open(self, target: str, connection: socket.socket) -> None:
        """Relay a connection to one of the peer's targets, and close it in the end."""
        number = next(self._numbers)
        stream = self._streams[number] = _Stream(partial(self._send, number))
        self._send(number, _Kind.OPEN, target.encode())
        Thread(target=self._carry, args=(number, stream, lambda: connection), daemon=True).start()

    def run(self) -> None:
        """Handle the peer's frames until it closes its pipe. Streams stay open.

        Raises:
            TimeoutError: the peer has fallen silent.
            ConnectionError: the peer has sent something other than frames.
        """
        Thread(target=self._send_heartbeats, daemon=True).start()
        with contextlib.suppress(EOFError):
            while True:
                kind, number, length = _HEADER.unpack(self._read(_HEADER.size))
                if kind > max(_Kind) or length > MAX_PAYLOAD:
                    raise ConnectionError("it has carried data that are not Overswarm's")
                self._handle(_Kind(kind), number, self._read(length))

    def _handle(self, kind: _Kind, number: int, payload: bytes) -> None:
        """Act on a frame. This must not block, or two ends with full pipes would deadlock."""
        if kind is _Kind.OPEN and self._connect is not None:
            new = self._streams[number] = _Stream(partial(self._send, number))
            connect = partial(self._connect, payload.decode(errors="replace"))
            Thread(target=self._carry, args=(number, new, connect), daemon=True).start()
        elif stream := self._streams.get(number):
            stream.receive(kind, payload)

    def _carry(self, number: int, stream: _Stream, connect: Callable[[], socket.socket]) -> None:
        try:
            connection = connect()
        except OSError:
            self._send(number, _Kind.STOP)
            self._send(number, _Kind.END)
        else:
            with connection:
                stream.carry(connection)
        del self._streams[number]

    def _read(self, count: int) -> bytes:
        data = b""
        while len(data) < count:
            if not select.select([self._source], [], [], self._silence)[0]:
                raise TimeoutError(f"nothing has arrived for {self._silence:.0f} seconds")
            if not (part := os.read(self._source, count - len(data))):
                raise EOFError
            data += part
        return data

    def _send(self, number: int, kind: _Kind, payload: bytes = b"") -> bool:
        """Send a frame, and return whether the pipe is still open. :meth:`run` reports its end."""
        frame = memoryview(_HEADER.pack(kind, number, len(payload)) + payload)
        try:
            with self._sending:
                while frame:
                    frame = frame[os.write(self._sink, frame) :]
        except OSError:
            return False
        return True

    def _send_heartbeats(self) -> None:
        while self._send(0, _Kind.HEARTBEAT):
            time.sleep(self._silence / _HEARTBEATS)


class _Stream:
    """Both directions of one connection. ``send`` takes a frame's kind and payload."""

    def __init__(self, send: Callable[..., bool]) -> None:
        self._send = send
        self._inbox: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        self._changed = Condition()
        self._window = WINDOW
        self._is_stopped = False
        self._connection: socket.socket | None = None

    def receive(self, kind: _Kind, payload: bytes) -> None:
        if kind is _Kind.DATA:
            self._inbox.put(payload)
        elif kind is _Kind.END:
            self._inbox.put(None)
        elif kind is _Kind.CREDIT:
            with self._changed:
                self._window += int.from_bytes(payload)
                self._changed.notify()
        elif kind is _Kind.STOP:
            with self._changed:
                self._is_stopped = True
                self._changed.notify()
            if self._connection is not None:
                _shut_down(self._connection, socket.SHUT_RD)

    def carry(self, connection: socket.socket) -> None:
        """Relay a connection until both directions have ended."""
        self._connection = connection
        sender = Thread(target=self._send_all, args=(connection,), daemon=True)
        sender.start()
        self._deliver_all(connection)
        sender.join()

    def _send_all(self, connection: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while (room := self._wait_for_room()) and (data := connection.recv(room)):
                with self._changed:
                    self._window -= len(data)
                self._send(_Kind.DATA, data)
        self._send(_Kind.END)

    def _wait_for_room(self) -> int:
        """Return how many bytes the next frame may have, or 0 if the peer takes no more."""
        with self._changed:
            self._changed.wait_for(lambda: self._window or self._is_stopped)
            return 0 if self._is_stopped else min(self._window, MAX_PAYLOAD)

    def _deliver_all(self, connection: socket.socket) -> None:
        delivered = 0
        try:
            while (data := self._inbox.get()) is not None:
                connection.sendall(data)
                delivered += len(data)
                if delivered >= WINDOW // 4:
                    self._send(_Kind.CREDIT, _COUNT.pack(delivered))
                    delivered = 0
        except OSError:  # The other direction goes on: it may have a server's reason for closing.
            self._send(_Kind.STOP)
        _shut_down(connection, socket.SHUT_WR)


def _shut_down(connection: socket.socket, direction: int) -> None:
    with contextlib.suppress(OSError):  # It is already closed.
        connection.shutdown(direction)
