"""Runs a :class:`~agent.gossip.node.GossipNode` on real sockets and the event loop's clock.

The node is driven in short steps, between which the event loop serves heartbeats and other work.
Each step first reads the waiting datagrams, so that probes are answered at once and no timer
expires while its answer is unread. Each stream has a task of its own.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import random
import socket
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import replace
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final

import structlog

from agent.gossip import status
from agent.gossip.config import GossipConfig
from agent.gossip.networkdb.nodes import NodeRecordState
from agent.gossip.networkdb.tables import TableChange
from agent.gossip.node import GossipNode, random_name
from agent.gossip.rejects import GossipReject
from agent.gossip.status import GossipMember, GossipStats, NetworkStatus, TableStatus
from agent.gossip.streams import GossipStreams
from agent.gossip.swim import security
from agent.gossip.swim.security import GossipKey
from agent.gossip.swim.sources import Source
from agent.gossip.swim.transport import Packet, StreamRequest
from agent.gossip.swim.wire import MemberState
from swarm.errors import HostError, InvariantError, WireError
from swarm.linux.userns import set_buffer
from swarm.net.sockets import limit_segments
from swarm.util.ip import IPAddress

RECEIVE_BUFFER: Final = 4 << 20
SEND_BUFFER: Final = 4 << 20  # Datagrams for an unreachable neighbour occupy it for seconds.
MAX_DATAGRAM: Final = 1 << 16
MAX_READS: Final = 256  # Maximum number of datagrams read in one step.
REPORT_INTERVAL: Final = 60.0
LINGER: Final = 1.0  # Seconds for which a node keeps responding after it has left.
_ROUNDING: Final = 0.00049
"""Margin added to timer deadlines, in seconds, because uvloop rounds them to milliseconds.

If a timer fired early, the event loop would spin until the deadline.
"""

HARMLESS: Final = {
    GossipReject.UNKNOWN_NODE,
    GossipReject.NOT_ATTACHED,
    GossipReject.WRONG_NODE,
    GossipReject.UNFINISHED,
}
"""Rejection reasons that need no warning, because reordering and restarts routinely cause them."""

log = structlog.get_logger(component="agent/gossip")


class Gossip:
    """The gossip service of one node. :meth:`run` owns its sockets and tasks.

    Attributes:
        members_changed: an event that is set when a member joins or departs. The caller clears it.
        on_direct: called with what a member has passed to :meth:`send_direct`. It may raise
            WireError.
        intercept: sees each datagram first. It returns None for gossip, and otherwise a reply,
            which may be empty.
    """

    def __init__(
        self,
        config: GossipConfig,
        *,
        keys: Iterable[GossipKey],
        rng: random.Random,
        on_change: Callable[[TableChange], None],
    ) -> None:
        """Initialize the gossip service. Call :meth:`run` to start it.

        Args:
            config: addresses and timing.
            keys: exactly three gossip keys. The middle one by Lamport time is used to encrypt.
            rng: the random number generator for the protocol. It is never used for nonces.
            on_change: called in :meth:`run` for each change of a visible entry. It must not block,
                and an exception ends ``run``.

        Raises:
            InvalidArgumentError: the keys or the address are invalid.
        """
        if config.node_name is None:
            # Do not use ``rng``, because nodes with the same random seed need different names.
            config = replace(config, node_name=random_name(random.SystemRandom()))
        self._node = GossipNode(
            config, keys=keys, rng=rng, make_nonce=lambda: os.urandom(security.NONCE_SIZE), now=0.0
        )
        self._log = log.bind(node=self.node_name)
        self._on_change = on_change
        self.on_direct: Callable[[bytes], None] = lambda _: None
        self.intercept: Callable[[bytes], bytes | None] = lambda _: None
        self.members_changed = asyncio.Event()
        self._ready = asyncio.Event()
        self._member_changes = 0
        self._failure: asyncio.Future[None] | None = None  # None unless the node is being driven
        self._next_step: asyncio.Handle | None = None
        self._timer: asyncio.Handle | None = None
        self._timer_due = 0.0
        self._group: asyncio.TaskGroup | None = None
        self._datagrams: socket.socket | None = None
        self._traffic: Counter[str] = Counter()
        self._streams = GossipStreams(
            self._node, traffic=self._traffic, spawn=self._spawn, node_changed=self._node_changed
        )

    @property
    def node_name(self) -> str:
        return self._node.name

    # -- life ------------------------------------------------------------------------------

    async def run(self) -> None:
        """Bind the gossip sockets and run the protocol until cancelled.

        Raises:
            HostError: an address cannot be bound.
        """
        if self._group is not None:
            raise InvariantError("gossip is already running")
        loop = asyncio.get_running_loop()
        host = self._node.config.bind_host
        port = self._node.config.bind_port
        stream_socket, datagram_socket = _bind(host, port)
        try:
            async with asyncio.TaskGroup() as group:
                self._group = group
                server = await asyncio.start_server(self._streams.accept, sock=stream_socket)
                try:
                    self._node.start(loop.time())
                    self._log.info(
                        "gossip.started",
                        address=f"{host}:{port}",
                        keys=self._node.keyring.fingerprints(),
                    )
                    group.create_task(self._report_problems())
                    self._ready.set()
                    await self._drive(datagram_socket)
                finally:
                    server.close()
        finally:
            self._group = None
            self._ready.clear()
            stream_socket.close()
            datagram_socket.close()

    async def ready(self) -> None:
        """Wait until the sockets are bound."""
        await self._ready.wait()

    async def leave(self, timeout: float, *, last_seed: bool = False) -> None:  # noqa: ASYNC109  # it is divided here
        """Announce that this node is leaving, and wait up to ``timeout`` seconds for delivery.

        The node keeps responding until :meth:`run` is cancelled. With ``last_seed``, it leaves only
        the membership protocol, so Docker engines consider it failed and keep contacting its
        address. The manager that replaces it at that address knows no other node, and depends on
        these attempts.
        """
        start = self._now()
        if not last_seed:
            self._act(lambda: self._node.db.publisher.announce_node(joining=False))
            await self._wait(lambda: self._node.db.publisher.leave_sent, start + timeout * 0.6)
        self._act(self._node.swim.leave)
        await self._wait(lambda: self._node.swim.leave_sent, start + timeout)
        if self._node.swim.members.living():
            await asyncio.sleep(max(0.0, min(LINGER, start + timeout - self._now())))

    # -- control ---------------------------------------------------------------------------

    def set_keys(self, keys: Iterable[GossipKey]) -> None:
        """Install a new set of gossip keys, which may be any number of rotations ahead.

        Raises:
            InvalidArgumentError: not exactly three distinct valid keys; nothing changed.
        """
        if self._node.keyring.replace(keys):
            self._log.info(
                "gossip.keys.changed",
                keys=self._node.keyring.fingerprints(),
            )

    def set_seeds(self, seeds: Iterable[tuple[str, int]]) -> None:
        """Replace the managers' addresses; see :meth:`GossipNode.set_seeds`."""
        self._act(lambda: self._node.set_seeds(seeds))

    def join_network(self, network: str) -> None:
        self._act(lambda: self._node.db.join_network(network))

    def leave_network(self, network: str) -> None:
        """Leave a network and withdraw this node's entries."""
        self._act(lambda: self._node.db.publisher.leave_network(network))

    def put(self, table: str, network: str, key: str, value: bytes) -> None:
        """Create or update a table entry, and gossip it. See :meth:`Publisher.put`."""
        self._act(lambda: self._node.db.publisher.put(table, network, key, value))

    def delete(self, table: str, network: str, key: str) -> None:
        """Withdraw an entry of this node, if there is one."""
        self._act(lambda: self._node.db.publisher.delete(table, network, key))

    def send_direct(self, member: str, body: bytes) -> None:
        self._act(lambda: self._node.send_direct(member, body))

    def find_source(
        self, name: str, target: IPAddress, reply_to: IPAddress, found: Callable[[Source], None]
    ) -> None:
        """Start :meth:`SourceFinder.find` for a member, unless it has departed."""
        swim = self._node.swim
        member = swim.members.get(name)
        if member is not None and not member.gone:
            self._act(lambda: swim.sources.find(member, target, reply_to, found))

    # -- status ----------------------------------------------------------------------------

    def addresses(self) -> set[IPv4Address | IPv6Address]:
        """Return the addresses of all living members."""
        return {ip_address(member.addr) for member in self._node.swim.members.living()}

    @property
    def member_changes(self) -> int:
        """The number of times that a member has joined or departed."""
        return self._node.swim.changes

    def knows(self, name: str) -> bool:
        """Return whether gossip has a record of a member, whether it is alive, failed or left."""
        return self._node.db.state.nodes.get(name) is not None

    def suspects(self, name: str) -> bool:
        """Return whether a member has missed a probe, and has yet to refute that or fail."""
        member = self._node.swim.members.get(name)
        return member is not None and member.state is MemberState.SUSPECT

    def failed_host(self, name: str) -> str | None:
        """Return a member's address if it is currently marked as failed, or None otherwise."""
        node = self._node.db.state.nodes.get(name)
        return node.host if node is not None and node.state is NodeRecordState.FAILED else None

    def members(self) -> tuple[GossipMember, ...]:
        return status.members(self._node)

    def seeds(self) -> tuple[tuple[str, int], ...]:
        return self._node.seeds

    def tables(self) -> tuple[TableStatus, ...]:
        return status.tables(self._node)

    def networks(self) -> tuple[NetworkStatus, ...]:
        return status.networks(self._node)

    def stats(self) -> GossipStats:
        return status.stats(self._node, self._traffic, self._streams.largest_frame)

    # -- driving the node ------------------------------------------------------------------

    def _now(self) -> float:
        return asyncio.get_running_loop().time()

    def _act(self, action: Callable[[], None]) -> None:
        """Run an action on the gossip state machine, and schedule the work that it causes."""
        if self._failure is not None:
            self._node.timers.advance(self._now())
        action()
        self._step_soon()

    def _node_changed(self) -> None:
        """Send pending replies immediately, and schedule the remaining work."""
        self._send_outputs()
        self._step_soon()

    async def _drive(self, datagrams: socket.socket) -> None:
        """Run steps until cancelled, or until one raises an exception."""
        loop = asyncio.get_running_loop()
        self._datagrams = datagrams
        self._failure = loop.create_future()
        loop.add_reader(datagrams.fileno(), self._step)
        self._step_soon()
        try:
            await self._failure
        finally:
            loop.remove_reader(datagrams.fileno())
            for handle in (self._next_step, self._timer):
                if handle is not None:
                    handle.cancel()
            self._datagrams = self._failure = self._next_step = self._timer = None

    def _step_soon(self) -> None:
        if self._failure is not None and self._next_step is None:
            self._next_step = asyncio.get_running_loop().call_soon(self._step)

    def _step(self) -> None:
        if self._failure is None or self._failure.done():
            return
        if self._next_step is not None:
            self._next_step.cancel()
            self._next_step = None
        try:
            self._read_datagrams()
            now = self._now()
            self._node.work(now)
            self._node.tick(now)
            self._send_outputs()
            self._report_changes()
        except Exception as error:  # noqa: BLE001  # run() raises it
            self._failure.set_exception(error)
            return
        if self._node.has_work:
            self._step_soon()
        else:
            self._set_timer()

    def _read_datagrams(self) -> None:
        assert self._datagrams is not None  # noqa: S101  # set while the node is driven
        for _ in range(MAX_READS):
            try:
                data, sender = self._datagrams.recvfrom(MAX_DATAGRAM)
            except BlockingIOError:
                return
            except OSError as error:  # such as a shortage of memory, which must not end gossip
                self._log.debug("gossip.datagram.unreadable", reason=str(error))
                return
            self._traffic["datagrams_received"] += 1
            self._traffic["datagram_bytes_received"] += len(data)
            reply = self.intercept(data)
            if reply is None:
                self._node.receive_packet(data, sender[0], sender[1], self._now())
                self._send_outputs()
            elif reply:
                with contextlib.suppress(OSError):  # The sender asks again.
                    self._datagrams.sendto(reply, sender)

    def _report_changes(self) -> None:
        for change in self._node.take_changes():
            self._on_change(change)
        for body in self._node.take_direct():
            try:
                self.on_direct(body)
            except WireError:
                self._node.rejects[GossipReject.MALFORMED] += 1
        if self._node.swim.changes != self._member_changes:
            self._member_changes = self._node.swim.changes
            self.members_changed.set()

    def _set_timer(self) -> None:
        """Schedule a step at the gossip node's next deadline."""
        deadline = self._node.next_deadline()
        if self._timer is not None:
            if deadline is not None and abs(deadline - self._timer_due) < _ROUNDING:
                return
            self._timer.cancel()
            self._timer = None
        if deadline is not None:
            self._timer_due = deadline
            self._timer = asyncio.get_running_loop().call_at(deadline + _ROUNDING, self._timed_step)

    def _timed_step(self) -> None:
        self._timer = None
        self._step()

    def _send_outputs(self) -> None:
        if self._datagrams is None:
            return
        for output in self._node.take_outputs():
            match output:
                case Packet():
                    self._send_packet(output, self._datagrams)
                case StreamRequest():
                    self._spawn(self._streams.send(output))
                case _:
                    getattr(self._log, output.level)(output.event, **output.data)

    def _send_packet(self, packet: Packet, datagrams: socket.socket) -> None:
        self._traffic["datagrams_sent"] += 1
        self._traffic["datagram_bytes_sent"] += len(packet.data)
        try:
            datagrams.sendto(packet.data, (packet.host, packet.port))
        except OSError as error:  # to the protocol, this is a lost datagram like any other
            self._log.debug("gossip.datagram.unsendable", reason=str(error))

    async def _wait(self, done: Callable[[], bool], deadline: float) -> None:
        """Poll until ``done`` returns true, the deadline passes or gossip stops."""
        while not done() and self._now() < deadline and self._group is not None:  # noqa: ASYNC110
            await asyncio.sleep(self._node.config.timing.gossip_interval / 4)

    async def _report_problems(self) -> None:
        """Log rejected input and a bad health score once a minute."""
        reported: Counter[GossipReject] = Counter()
        while True:
            await asyncio.sleep(REPORT_INTERVAL)
            rejected = self._node.rejects - reported
            reported = self._node.rejects.copy()
            health = self._node.swim.awareness.score
            if health or not HARMLESS.issuperset(rejected):
                self._log.warning(
                    "gossip.health.poor",
                    refused={str(reason): count for reason, count in rejected.items()},
                    health=health,
                )

    def _spawn(self, work: Coroutine[None, None, None]) -> asyncio.Task[None] | None:
        """Start a background task, or return None if gossip is shutting down."""
        try:
            if self._group is not None:
                return self._group.create_task(work)
        except RuntimeError:  # the group is cancelling its tasks
            pass
        work.close()
        return None


def _bind(host: str, port: int) -> tuple[socket.socket, socket.socket]:
    """Return a stream socket and a datagram socket bound to the same address."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    streams = socket.socket(family, socket.SOCK_STREAM)
    datagrams = socket.socket(family, socket.SOCK_DGRAM)
    streams.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    limit_segments(streams)
    # The default size holds only about a hundred datagrams.
    set_buffer(datagrams, socket.SO_RCVBUF, RECEIVE_BUFFER)
    set_buffer(datagrams, socket.SO_SNDBUF, SEND_BUFFER)
    try:
        for sock in (streams, datagrams):
            sock.setblocking(False)
            sock.bind((host, port))
    except OSError as error:
        streams.close()
        datagrams.close()
        if error.errno == errno.EADDRINUSE:
            raise HostError(
                f"address {host}:{port} is in use: stop the program that is using it; "
                "if that is Docker, run 'docker swarm leave' or 'swarm migrate'"
            ) from error
        raise HostError(f"cannot listen on {host}:{port}: {error.strerror}") from error
    return streams, datagrams
