"""Relays bytes between two connections, each of which may speak TLS.

gRPC itself listens and connects on unix sockets only; :mod:`swarm.net.listener` and
:mod:`swarm.net.dialer` relay those connections to TLS connections. The Docker API relays its
TLS clients to its HTTP server.

While one connection cannot take more data, the other stops reading, so memory use stays bounded.
When one closes, the other is closed after it has sent its remaining data.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import socket
import ssl
from collections.abc import Callable
from typing import Final, cast

from swarm.net.pacer import Pacer
from swarm.net.sockets import NODE_TIMERS, TcpTimers, set_ack_timeout, tune

WRITE_HIGH: Final = 128 * 1024
"""High-water mark of a write buffer, in bytes. Above it, the relay's other side stops reading."""

CLOSE_TIMEOUT: Final = 5.0
"""Seconds that one side of a relay has to flush its data after the other side has closed."""

ALERT_TIMEOUT: Final = 1.0
"""Seconds to keep a connection open after a failed handshake, so the peer gets the TLS alert."""

_READ_SIZE: Final = 256 * 1024


class RelayConnection(asyncio.Protocol):
    """One side of a relay, without TLS. Reading is paused until it is paired with another.

    Attributes:
        closed: resolved when the connection is closed.
        first_byte: resolved when the first data arrives.
        on_data: called when data arrives.
        on_closed: called when the connection is closed, before the other one is.
        error: why the connection was closed, if not normally.
        received: bytes read so far, without the TLS overhead.
        half_open: whether to forward the peer's EOF and keep sending, instead of closing.
    """

    def __init__(self) -> None:
        loop = asyncio.get_running_loop()
        self.closed: asyncio.Future[None] = loop.create_future()
        self.first_byte: asyncio.Future[None] = loop.create_future()
        self.on_data: Callable[[], None] | None = None
        self.on_closed: Callable[[], None] | None = None
        self.error: Exception | None = None
        self.received = 0
        self.half_open = False
        self._transport: asyncio.Transport | None = None
        self._other: RelayConnection | None = None
        self._unsent: list[bytes] = []
        self._has_unsent_eof = False
        self._aborted = False
        self._drained: asyncio.Event | None = None
        """An event that is set when the full write buffer drains.

        None while the buffer has room.
        """

    async def adopt(self, sock: socket.socket) -> None:
        """Take over a connected socket.

        Accepted and outgoing sockets both use this call, because uvloop's alternatives can leave a
        descriptor with two owners when they are cancelled.

        Raises:
            OSError: the connection is closed already.
        """
        await asyncio.get_running_loop().connect_accepted_socket(lambda: self, sock)

    @property
    def transport(self) -> asyncio.Transport:
        if self._transport is None:
            raise RuntimeError("not connected yet")
        return self._transport

    def connect_to(self, other: RelayConnection) -> None:
        """Forward all data received on this connection to ``other``."""
        self._other = other
        unsent = self._unsent
        self._unsent = []
        for data in unsent:
            other.write(data)
        if self._has_unsent_eof and not other.transport.is_closing():
            other.transport.write_eof()
        if self.closed.done():
            other.close()
        elif self.transport.is_closing():
            pass  # connection_lost will be called, and closes the other side.
        elif other.transport.get_write_buffer_size() <= WRITE_HIGH:
            self.transport.resume_reading()

    def write(self, data: bytes) -> None:
        """Send data, unless the connection is closing."""
        if not self.transport.is_closing():
            self.transport.write(data)

    def expect_nothing(self) -> None:
        """Make the connection send-only. It is closed if the peer disconnects or sends any data."""
        self.on_data = self.abort
        if not self.transport.is_closing():
            self.transport.resume_reading()

    async def send(self, data: bytes) -> None:
        """Wait for room in the write buffer, and send data.

        Raises:
            ConnectionResetError: the connection is closed.
        """
        if self._drained is not None:
            await self._drained.wait()
        if self.transport.is_closing():
            raise ConnectionResetError(errno.ECONNRESET, "the connection is closed")
        self.write(data)

    def close(self) -> None:
        """Close the connection after its write buffer has been sent."""
        self.transport.close()

    def abort(self) -> None:
        """Close the connection at once, even if it is only being established."""
        self._aborted = True
        if self._transport is not None and not self.closed.done():
            self._transport.abort()

    # asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._set_transport(transport)
        if not self.transport.is_closing():
            self.transport.pause_reading()

    def data_received(self, data: bytes) -> None:
        self._forward(data)

    def pause_writing(self) -> None:
        self._drained = asyncio.Event()
        if self._other is not None and not self._other.transport.is_closing():
            self._other.transport.pause_reading()

    def resume_writing(self) -> None:
        self._wake_sender()
        if self._other is not None and not self._other.transport.is_closing():
            self._other.transport.resume_reading()

    def eof_received(self) -> bool:
        """Forward EOF if half-open mode is enabled. Return whether the connection stays open."""
        if not self.half_open:
            return False
        if self._other is None:
            self._has_unsent_eof = True
        elif not self._other.transport.is_closing():
            self._other.transport.write_eof()
        return True

    def connection_lost(self, exc: Exception | None) -> None:
        self.error = self.error or exc
        self._wake_sender()
        if not self.closed.done():
            self.closed.set_result(None)
        if self.on_closed is not None:
            self.on_closed()
        if self._other is not None:
            self._other.close()
        # Break reference cycles, so that the memory is freed immediately.
        self._other = self.on_data = self.on_closed = None

    def _wake_sender(self) -> None:
        if self._drained is not None:
            self._drained.set()
            self._drained = None

    def _set_transport(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)  # uvloop's does not inherit from it
        if not self._transport.is_closing():
            self._transport.set_write_buffer_limits(high=WRITE_HIGH)
        if self._aborted:
            self._transport.abort()

    def _forward(self, data: bytes) -> None:
        self.received += len(data)
        if not self.first_byte.done():
            self.first_byte.set_result(None)
        if self.on_data is not None:
            self.on_data()
        if self._other is None:
            self._unsent.append(data)  # at most one read, because reading is paused
        else:
            self._other.write(data)


class TlsConnection(RelayConnection):
    """A TLS connection over TCP, as client or server.

    This class runs OpenSSL on memory buffers, because the TLS layers of asyncio and uvloop lose
    alerts. They drop the outgoing alert after a failed handshake, so the peer sees "connection
    reset" instead of "unknown CA". They also drop an alert that arrives while reading is paused,
    which is how a TLS 1.3 client learns that its certificate was rejected.
    """

    def __init__(
        self,
        context: ssl.SSLContext,
        *,
        server_side: bool,
        server_name: str | None = None,
        pacer: Pacer | None = None,
        timers: TcpTimers = NODE_TIMERS,
    ) -> None:
        """Prepare the TLS session; clients pass the server name to verify, and to send as SNI.

        ``pacer`` spreads the steps of the handshake over the event loop; each takes up to a
        millisecond.

        Raises:
            ValueError: the server name is malformed.
        """
        super().__init__()
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self.session = context.wrap_bio(
            self._incoming, self._outgoing, server_side=server_side, server_hostname=server_name
        )
        self._handshake_done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._failed = False
        self._pacer = pacer
        self._timers = timers

    async def adopt(self, sock: socket.socket) -> None:
        try:
            tune(sock, self._timers)
        except OSError:
            sock.close()
            raise
        await super().adopt(sock)

    def set_ack_timeout(self, seconds: float) -> None:
        """Make the connection fail if its data is unacknowledged for ``seconds``."""
        if not self.transport.is_closing():
            set_ack_timeout(self.transport.get_extra_info("socket"), seconds)

    async def handshake(self, timeout: float) -> None:  # noqa: ASYNC109  # a TimeoutError is one of the results
        """Wait until the handshake is done.

        Raises:
            OSError: it failed (``ssl.SSLError``), the peer closed the connection, or it took too
                long. After an ``SSLError``, call :meth:`abort_after_alert`.
        """
        async with asyncio.timeout(timeout):
            await self._handshake_done

    async def abort_after_alert(self) -> None:
        """Give the peer time to read the alert, then close the connection.

        If we closed at once, the kernel would answer data that is still arriving with a reset,
        which overtakes the alert.
        """
        try:
            if not self.closed.done():
                with contextlib.suppress(OSError, RuntimeError):
                    self.transport.write_eof()
                await asyncio.wait({self.closed}, timeout=ALERT_TIMEOUT)
        finally:
            self.abort()

    def write(self, data: bytes) -> None:
        if self._failed or self.transport.is_closing():
            return
        rest = memoryview(data)
        try:
            while rest:  # OpenSSL takes one record of 16 KiB at a time
                rest = rest[self.session.write(rest) :]
        except ssl.SSLError as error:
            self._fail(error)
        self._flush()

    def close(self) -> None:
        if self._handshake_done.done() and not self._failed and not self.transport.is_closing():
            with contextlib.suppress(ssl.SSLError):  # it would wait for the peer's close_notify
                self.session.unwrap()
            self._flush()
        super().close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._set_transport(transport)
        if not self.transport.is_closing():
            self._continue_handshake()

    def data_received(self, data: bytes) -> None:
        if self._failed:
            return
        self._incoming.write(data)
        if self._handshake_done.done():
            self._decrypt()
        elif self._pacer is None:
            self._continue_handshake()
        else:
            self.transport.pause_reading()
            self._pacer.add(self._paced_step)

    def connection_lost(self, exc: Exception | None) -> None:
        if not self._handshake_done.done():
            self._fail(exc or ConnectionResetError(errno.ECONNRESET, "the peer hung up"))
        super().connection_lost(exc)

    def eof_received(self) -> bool:
        """Close the connection on TCP EOF. In TLS, a half-close requires ``close_notify``."""
        return False

    def _paced_step(self) -> None:
        # If adopt() is cancelled, uvloop closes the transport without marking it as closing.
        if not (self._failed or self._aborted or self.transport.is_closing()):
            self.transport.resume_reading()
            self._continue_handshake()

    def _continue_handshake(self) -> None:
        try:
            self.session.do_handshake()
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
            self._flush()
            return
        except (ssl.SSLError, ValueError) as error:
            self._fail(error)
            self._flush()
            return
        self._flush()
        self.transport.pause_reading()
        if not self._handshake_done.done():
            self._handshake_done.set_result(None)
        self._decrypt()

    def _decrypt(self) -> None:
        try:
            while data := self.session.read(_READ_SIZE):
                self._forward(data)
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
            self._flush()  # Send any reply to a TLS key update.
            return
        except ssl.SSLError as error:
            if not isinstance(error, ssl.SSLZeroReturnError):
                self._fail(error)
        self._flush()
        if self._failed or not super().eof_received():  # an error, or close_notify
            self.transport.close()

    def _flush(self) -> None:
        if self._outgoing.pending and not self.transport.is_closing():
            self.transport.write(self._outgoing.read())

    def _fail(self, error: Exception) -> None:
        self._failed = True
        self.error = error
        if not self._handshake_done.done():
            self._handshake_done.set_exception(error)
            self._handshake_done.exception()  # Mark it as retrieved: there may be no waiter.


async def relay(
    outer: RelayConnection,
    inner: RelayConnection,
    *,
    first_byte: float | None = None,
    lifetime: float | None = None,
    is_patient: bool = False,
) -> bool:
    """Relay data in both directions until one connection is closed; then close both.

    Args:
        outer: the connection to the network.
        inner: the connection to gRPC on this host.
        first_byte: seconds ``outer`` has to send its first byte; None for no limit.
        lifetime: seconds after its first byte when the connections are closed; None for no limit.
        is_patient: whether ``outer`` may take longer than ``CLOSE_TIMEOUT`` to send its last bytes.

    Returns:
        Whether the connections were closed because of one of the two limits.
    """
    try:
        outer.connect_to(inner)
        inner.connect_to(outer)
        either = {outer.closed, inner.closed}
        done, _ = await asyncio.wait(
            either | {outer.first_byte}, timeout=first_byte, return_when=asyncio.FIRST_COMPLETED
        )
        if done and not done & either:
            done, _ = await asyncio.wait(
                either, timeout=lifetime, return_when=asyncio.FIRST_COMPLETED
            )
        timed_out = not done
        if not timed_out:
            if is_patient:
                await asyncio.wait({outer.closed})
            await asyncio.wait({outer.closed, inner.closed}, timeout=CLOSE_TIMEOUT)
        return timed_out
    finally:
        outer.abort()
        inner.abort()
