"""Gossip over TCP. Each connection carries one request and at most one reply.

Nothing is known about a sender before its whole frame has arrived and was decrypted. These limits
keep unknown hosts (those with no current or recent member or seed) from starving members:

- each host has at most ``MAX_STREAMS_PER_HOST`` connections;
- unknown hosts have at most ``MAX_UNREAD_UNKNOWN`` connections without a complete request; one more
  closes the oldest;
- hosts send frames above ``LARGE`` bytes one after the other; all unknown hosts count as one host.
"""

from __future__ import annotations

import asyncio
import socket
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, nullcontext
from typing import Final

import structlog

from agent.gossip.node import GossipNode
from agent.gossip.rejects import GossipReject
from agent.gossip.swim import security
from agent.gossip.swim.transport import Frame, StreamRequest
from swarm.errors import WireError
from swarm.net.sockets import limit_segments

MAX_STREAMS: Final = 128  # Maximum number of concurrent streams in each direction.
MAX_STREAMS_PER_HOST: Final = 16
MAX_UNREAD_UNKNOWN: Final = 64
MAX_LARGE_FRAMES: Final = 4  # Maximum number of large frames read concurrently from known hosts.
LARGE: Final = 1 << 20
THREADED: Final = 64 << 10  # larger frames are decrypted in a thread
SIZE_WARNING: Final = 12 << 20  # engines refuse frames above 20 MiB
_UNKNOWN_HOSTS: Final = ""

log = structlog.get_logger(component="agent/gossip")


class GossipStreams:
    """Handles the incoming and outgoing TCP connections of a gossip node.

    Attributes:
        traffic: number of streams and their bytes by direction.
        largest_frame: bytes of the largest frame so far.
    """

    def __init__(
        self,
        node: GossipNode,
        *,
        traffic: Counter[str],
        spawn: Callable[[Coroutine[None, None, None]], asyncio.Task[None] | None],
        node_changed: Callable[[], None],
    ) -> None:
        """Initialize the TCP stream handler for a gossip node.

        Args:
            node: handles requests and replies.
            traffic: the traffic counters, which are also used for datagrams.
            spawn: starts a task, or returns None when gossip is about to end.
            node_changed: called after a request or reply has been passed to the node.
        """
        self.traffic = traffic
        self.largest_frame = 0
        self._log = log.bind(node=node.name)
        self._node = node
        self._spawn = spawn
        self._node_changed = node_changed
        self._open: Counter[str] = Counter()  # connections by host
        self._unread_unknown: dict[asyncio.Task[None], None] = {}  # the oldest first
        self._requests = asyncio.Semaphore(MAX_STREAMS)
        self._large_frames = asyncio.Semaphore(MAX_LARGE_FRAMES)
        self._large_locks: dict[str, asyncio.Lock] = {}
        self._large_users: Counter[str] = Counter()  # frames by host, waiting or being read

    def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve a new connection, or close it if there are too many."""
        peer = writer.get_extra_info("peername")
        host = str(peer[0]) if peer else ""
        known = self._node.is_known_host(host)
        if not known and len(self._unread_unknown) >= MAX_UNREAD_UNKNOWN:
            oldest = next(iter(self._unread_unknown))
            del self._unread_unknown[oldest]
            oldest.cancel()
            self._node.rejects[GossipReject.STREAMS_FULL] += 1
        if self._open.total() >= MAX_STREAMS or self._open[host] >= MAX_STREAMS_PER_HOST:
            self._node.rejects[GossipReject.STREAMS_FULL] += 1
            writer.close()
            return
        task = self._spawn(self._serve(reader, writer, host))
        if task is None:
            _close(writer)
            return
        self._open[host] += 1
        if not known:
            self._unread_unknown[task] = None

        # Clean up in a callback, because a task that is cancelled before it starts never runs.
        def ended(_: asyncio.Task[None]) -> None:
            self._unread_unknown.pop(task, None)
            self._open[host] -= 1
            if not self._open[host]:
                del self._open[host]
            _close(writer)

        task.add_done_callback(ended)

    async def _serve(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, host: str
    ) -> None:
        self.traffic["streams_served"] += 1
        try:
            async with asyncio.timeout(self._node.config.timing.stream_timeout):
                frame = await self._read(reader, host)
                task = asyncio.current_task()
                if task is not None:
                    self._unread_unknown.pop(task, None)
                reply = self._node.serve_stream(frame, self._now())
                self._node_changed()
                if reply is not None:
                    await self._write(writer, reply, host)
        except WireError as error:
            self._reject(error)
        except (OSError, EOFError, TimeoutError) as error:
            self._node.rejects[GossipReject.UNFINISHED] += 1
            self._log.debug("gossip.stream.broken", reason=repr(error))

    def _reject(self, error: WireError) -> None:
        encrypted = not isinstance(error, security.DecryptionError)
        reason = GossipReject.MALFORMED if encrypted else GossipReject.UNDECRYPTABLE
        self._node.rejects[reason] += 1
        self._log.debug("gossip.stream.rejected", reason=str(error))

    async def send(self, request: StreamRequest) -> None:
        """Send a request and report its outcome to the node."""
        reply = None
        failure = ""
        try:
            async with asyncio.timeout(request.timeout), self._requests:
                reply = await self._exchange(request)
        except WireError as error:
            self._reject(error)
            failure = str(error)
        except (OSError, EOFError, TimeoutError) as error:
            failure = str(error) or repr(error)
        self._node.finish_request(request, reply, failure, self._now())
        self._node_changed()

    async def _exchange(self, request: StreamRequest) -> Frame | None:
        reader, writer = await _connect(request.host, request.port)
        self.traffic["streams_dialled"] += 1
        try:
            await self._write(writer, request.frame, request.host)
            if request.expects_reply:
                return await self._read(reader, request.host)
            writer.write_eof()
            await reader.read(1)  # the peer closes after it has read everything
            return None
        finally:
            _close(writer)

    async def _write(self, writer: asyncio.StreamWriter, frame: bytes, host: str) -> None:
        self.traffic["stream_bytes_sent"] += len(frame)
        self._check_size(len(frame), host, sent=True)
        writer.transport.set_write_buffer_limits(0)  # so that drain waits until everything is sent
        writer.write(frame)
        await writer.drain()

    async def _read(self, reader: asyncio.StreamReader, host: str) -> Frame:
        header = await reader.readexactly(security.FRAME_HEADER_SIZE)
        size = security.frame_size_untrusted(header)
        decode = self._node.transport.decode_frame_untrusted
        limiter = self._large_frame(host) if size > LARGE else nullcontext()
        async with limiter:
            body = await reader.readexactly(size)
            self.traffic["stream_bytes_received"] += size
            self._check_size(size, host, sent=False)
            if size > THREADED:
                return await asyncio.to_thread(decode, header, body)
            return decode(header, body)

    @asynccontextmanager
    async def _large_frame(self, host: str) -> AsyncIterator[None]:
        """Acquire a slot for reading a large frame from ``host``, which bounds memory use."""
        known = self._node.is_known_host(host)
        user = host if known else _UNKNOWN_HOSTS
        self._large_users[user] += 1
        try:
            async with (
                self._large_locks.setdefault(user, asyncio.Lock()),
                self._large_frames if known else nullcontext(),
            ):
                yield
        finally:
            self._large_users[user] -= 1
            if not self._large_users[user]:
                del self._large_users[user], self._large_locks[user]

    def _check_size(self, size: int, host: str, *, sent: bool) -> None:
        """Track the largest frame size, and warn if it approaches the limit of Docker engines."""
        if size > self.largest_frame:
            self.largest_frame = size
            if size > SIZE_WARNING:
                limit = security.MAX_FRAME
                self._log.warning(
                    "gossip.frame.large", size=size, limit=limit, peer=host, sent=sent
                )

    def _now(self) -> float:
        return asyncio.get_running_loop().time()


async def _connect(host: str, port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    sock = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK, socket.IPPROTO_TCP)
    try:
        limit_segments(sock)
        await asyncio.get_running_loop().sock_connect(sock, (host, port))
    except BaseException:
        sock.close()
        raise
    return await asyncio.open_connection(sock=sock)


def _close(writer: asyncio.StreamWriter) -> None:
    """Close a connection without waiting for a peer that does not read."""
    if writer.transport.get_write_buffer_size():
        writer.transport.abort()
    else:
        writer.close()
