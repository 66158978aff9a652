"""Carries Raft messages between managers, over one stream per peer and direction.

Nothing here waits for a slow peer. Each peer has a limited queue and its own task. Messages that do
not fit or cannot be delivered are dropped and reported; Raft retransmits what it needs.

The first message of each stream contains the sender's address. That address is used until the
membership records a new one, because committing that change may need the sender's vote.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeAlias

import structlog

from manager.raft.codec import from_wire_untrusted, to_wire
from manager.raft.messages import Append, Body, RaftMessage, SnapshotChunk
from manager.replication import LogMember
from swarm.api.overswarm.v1 import raft_pb2
from swarm.errors import SwarmError, UnavailableError, WireError
from swarm.util.backoff import Backoff

log = structlog.get_logger("manager.raft.transport")

MAX_QUEUED_MESSAGES = 4096
"""Maximum number of messages queued for one peer. Flow control keeps the queue far shorter."""

MAX_QUEUED_BYTES = 32 * 1024 * 1024
"""Maximum size of the entries and snapshot data queued for one peer, in bytes."""

MAX_ADDRESSES = 64
"""Maximum number of cached addresses of managers that are not in the membership."""

WRITE_SECONDS = 5.0
"""Timeout for connecting or writing to a peer, in seconds."""

MIN_BYTES_PER_SECOND = 32 * 1024
"""A write's timeout is extended by the time that its data takes at this rate.

Otherwise a large message would time out on every attempt over a slow link.
"""

STABLE_SECONDS = 1.0
"""Seconds after which a stream counts as stable. A stable stream is reopened without backoff."""

SEED_SECONDS = 2.0
"""Seconds between attempts to find unreachable members at the configured join addresses."""

RETRY_SECONDS = (0.1, 0.5)
"""Initial and maximum backoff before reconnecting to a peer, in seconds.

A message from the peer ends the wait early.
"""

Write: TypeAlias = Callable[[raft_pb2.RaftMessage], Awaitable[None]]
"""A function that sends a Raft message. It raises SwarmError or OSError on a closed stream."""

Connect: TypeAlias = Callable[[str], contextlib.AbstractAsyncContextManager[Write]]
"""A function that opens a Raft stream to a manager's ``host:port``."""


@dataclass(slots=True, eq=False)
class RaftPeer:
    """Another manager, with its queue of outgoing messages."""

    raft_id: int
    addr: str
    heard: asyncio.Event = field(default_factory=asyncio.Event)
    """An event that is set if the peer has sent a message since the last failed delivery."""
    task: asyncio.Task[None] | None = None
    _queue: deque[RaftMessage] = field(default_factory=deque)
    _queued_bytes: int = 0
    _arrived: asyncio.Event = field(default_factory=asyncio.Event)

    def put(self, message: RaftMessage) -> bool:
        """Queue a message. Return False if the queue is full."""
        size = _data_size(message.body)
        if len(self._queue) >= MAX_QUEUED_MESSAGES or self._queued_bytes + size > MAX_QUEUED_BYTES:
            return False
        self._queue.append(message)
        self._queued_bytes += size
        self._arrived.set()
        return True

    async def first(self) -> RaftMessage:
        """Wait until a message is queued, and return the oldest one without removing it."""
        while not self._queue:
            self._arrived.clear()
            await self._arrived.wait()
        return self._queue[0]

    def remove_first(self) -> None:
        """Remove the oldest message from the queue."""
        self._queued_bytes -= _data_size(self._queue.popleft().body)

    def clear(self) -> None:
        """Drop all queued messages."""
        self._queue.clear()
        self._queued_bytes = 0


class RaftTransport:
    """Sends and receives the messages of one Raft member."""

    def __init__(
        self,
        *,
        raft_id: int,
        addr: str,
        connect: Connect,
        addresses: Mapping[int, str] | None = None,
        seeds: Sequence[str] = (),
    ) -> None:
        """Create a transport; ``run`` starts it.

        Args:
            raft_id: this member's Raft ID.
            addr: host:port where the others reach this member.
            connect: opens streams.
            addresses: other managers' addresses, for a new member that does not have the membership
                yet.
            seeds: addresses to try when a member does not respond at its known address.
        """
        self._raft_id = raft_id
        self._addr = addr
        self._connect = connect
        self._addresses: dict[int, str] = dict(addresses or {})
        """Addresses of new and removed managers that are not in the membership, by Raft ID."""
        self._members: Mapping[int, LogMember] = {}
        self._moved: dict[int, str] = {}
        """Addresses that members have announced and that differ from those in the membership."""
        self._seeds = seeds
        self._undelivered: RaftMessage | None = None
        self._peers: dict[int, RaftPeer] = {}
        self._incoming: dict[int, object] = {}
        """The stream on which each member last sent a message."""
        self._tasks: asyncio.TaskGroup | None = None
        self._deliver: Callable[[RaftMessage], None] | None = None
        self._unreachable: Callable[[int], None] = _ignore
        self._disconnected: Callable[[int], None] = _ignore

    async def run(
        self,
        deliver: Callable[[RaftMessage], None],
        unreachable: Callable[[int], None],
        disconnected: Callable[[int], None],
    ) -> None:
        """Send and deliver Raft messages until cancelled.

        Args:
            deliver: called with each incoming message.
            unreachable: called with a member's Raft ID when a message to it cannot be delivered.
            disconnected: called with a member's Raft ID when its incoming connection closes.
        """
        self._unreachable = unreachable
        self._disconnected = disconnected
        try:
            async with asyncio.TaskGroup() as tasks:
                self._tasks = tasks
                self._deliver = deliver
                for peer in self._peers.values():
                    peer.task = tasks.create_task(self._send_to(peer))
                if self._seeds:
                    await self._contact_seeds()
                else:
                    await asyncio.Event().wait()
        finally:
            self._tasks = self._deliver = None
            self._disconnected = _ignore

    def send(self, messages: Sequence[RaftMessage]) -> None:
        """Queue outgoing messages, dropping those whose peer is unknown or has a full queue."""
        for message in messages:
            peer = self._peers.get(message.to)
            if peer is None and (addr := self._addresses.get(message.to)):
                peer = self._add_peer(message.to, addr)
            if peer is None or not peer.put(message):
                self._unreachable(message.to)

    def update_members(self, members: Mapping[int, LogMember]) -> None:
        """Connect to new members, and follow changed addresses.

        The stream to a removed member stays open until the next call, so that the member receives
        the commit of its removal.
        """
        leaving = self._members.keys() - members.keys()
        # Keep an announced address only until the membership has a new one.
        for raft_id, announced in list(self._moved.items()):
            member = members.get(raft_id)
            if (
                member is None
                or member.addr != self._members[raft_id].addr
                or member.addr == announced
            ):
                del self._moved[raft_id]
        self._members = members
        addresses = {}
        for raft_id, member in members.items():
            if raft_id != self._raft_id:
                addresses[raft_id] = self._moved.get(raft_id, member.addr)
        for raft_id, peer in list(self._peers.items()):
            if members and raft_id not in leaving and addresses.get(raft_id) != peer.addr:
                del self._peers[raft_id]
                self._incoming.pop(raft_id, None)
                if peer.task is not None:
                    peer.task.cancel()
                # A removed member may still have to be notified of its removal.
                self._remember_address(raft_id, peer.addr)
        for raft_id in addresses.keys() - self._peers.keys():
            self._add_peer(raft_id, addresses[raft_id])

    def _add_peer(self, raft_id: int, addr: str) -> RaftPeer:
        peer = self._peers[raft_id] = RaftPeer(raft_id, addr)
        if self._tasks is not None:
            peer.task = self._tasks.create_task(self._send_to(peer))
        return peer

    def _remember_address(self, raft_id: int, addr: str) -> None:
        self._addresses.pop(raft_id, None)
        if len(self._addresses) >= MAX_ADDRESSES:
            del self._addresses[next(iter(self._addresses))]
        self._addresses[raft_id] = addr

    # Outgoing streams -----------------------------------------------------------------------------

    async def _send_to(self, peer: RaftPeer) -> None:
        """Send a peer's messages, and open a new stream whenever the last one has failed.

        A stream between followers may be idle for hours and close unnoticed. The next message,
        which may be a vote, is then sent on a new stream without delay.
        """
        clock = asyncio.get_running_loop().time
        min_delay, max_delay = RETRY_SECONDS
        backoff = Backoff(min_delay, max_delay)
        reason = ""
        while True:
            first = await peer.first()
            opened = clock()
            written = False
            try:
                async with self._open_stream(peer.addr) as write:
                    opened = clock()
                    while True:
                        await write(await peer.first())
                        peer.remove_first()
                        written = True
            except (SwarmError, OSError) as error:
                # Warn once per cause, not on every attempt.
                report = log.debug if written or str(error) == reason else log.warning
                reason = str(error)
                report("peer.lost", peer=f"{peer.raft_id:x}", addr=peer.addr, error=reason)
            if written and clock() - opened >= STABLE_SECONDS:
                continue
            if written:
                backoff.reset()
            self._unreachable(peer.raft_id)
            self._undelivered = first if self._seeds else None
            peer.heard.clear()
            await asyncio.sleep(min_delay)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(backoff.failed() - min_delay):
                    await peer.heard.wait()
            peer.clear()  # Raft has newer messages by now.

    async def _contact_seeds(self) -> None:
        """Periodically send an undeliverable message to the configured join addresses.

        Any member at such an address thereby receives this member's address.
        """
        while True:
            await asyncio.sleep(SEED_SECONDS)
            message = self._undelivered
            self._undelivered = None
            known = {self._addr, *(peer.addr for peer in self._peers.values())}
            for addr in self._seeds:
                if message is not None and addr not in known:
                    with contextlib.suppress(SwarmError, OSError):
                        async with self._open_stream(addr) as write:
                            await write(message)
                            await asyncio.sleep(STABLE_SECONDS)  # closing drops unsent data

    @contextlib.asynccontextmanager
    async def _open_stream(
        self, addr: str
    ) -> AsyncIterator[Callable[[RaftMessage], Awaitable[None]]]:
        """Open a stream to a peer, and yield a function that writes a message to it."""
        async with contextlib.AsyncExitStack() as stack:
            async with asyncio.timeout(WRITE_SECONDS):
                send = await stack.enter_async_context(self._connect(addr))
            reply_to = self._addr

            async def write(message: RaftMessage) -> None:
                nonlocal reply_to
                transfer_seconds = _data_size(message.body) / MIN_BYTES_PER_SECOND
                async with asyncio.timeout(WRITE_SECONDS + transfer_seconds):
                    await send(to_wire(message, reply_to=reply_to))
                reply_to = ""

            yield write

    # Incoming streams -----------------------------------------------------------------------------

    async def handle_stream(
        self, messages: AsyncIterator[raft_pb2.RaftMessage], node_id: str | None
    ) -> None:
        """Deliver messages until the other manager ends the stream.

        Args:
            messages: the stream.
            node_id: the node ID in the caller's certificate, if there is one.

        Raises:
            WireError: a message is malformed, or the caller is not the manager that it names.
            UnavailableError: this member is not running.
        """
        stream = object()
        try:
            async for wire in messages:
                if not self.receive(wire, node_id, stream):
                    raise UnavailableError("this manager is not ready")
        except WireError as error:
            log.warning("message.rejected", reason="malformed", caller=node_id, error=str(error))
            raise
        finally:
            self.end_incoming(stream)

    def receive(self, wire: raft_pb2.RaftMessage, node_id: str | None, stream: object) -> bool:
        """Deliver an incoming message. Return False if this member is not running.

        Raises:
            WireError: the message is malformed, or the caller is not the manager that it names.
        """
        message = from_wire_untrusted(wire)
        member = self._members.get(message.sender)
        if member is not None and node_id is not None and member.node_id != node_id:
            raise WireError(
                f"Node {node_id} sent a message in the name of manager {message.sender:x}."
            )
        if self._deliver is None:
            return False
        peer = self._peers.get(message.sender)
        if wire.reply_to and member is None:
            self._remember_address(message.sender, wire.reply_to)
        elif wire.reply_to and peer is not None and peer.addr != wire.reply_to:
            log.info("peer.moved", peer=f"{peer.raft_id:x}", addr=wire.reply_to)
            self._moved[message.sender] = wire.reply_to
            self.update_members(self._members)
            peer = self._peers.get(message.sender)  # The update has replaced the peer.
        if message.to == self._raft_id and peer is not None:
            peer.heard.set()
            self._incoming[message.sender] = stream
        self._deliver(message)
        return True

    def end_incoming(self, stream: object) -> None:
        """Report as disconnected each member whose latest message came on a now closed stream."""
        for raft_id, latest in list(self._incoming.items()):
            if latest is stream:
                del self._incoming[raft_id]
                self._disconnected(raft_id)


def _ignore(_: Any) -> None:
    """Do nothing. This is the placeholder callback while the transport is not running."""


def _data_size(body: Body) -> int:
    if isinstance(body, Append):
        return sum(entry.size for entry in body.entries)
    return len(body.data) if isinstance(body, SnapshotChunk) else 0
