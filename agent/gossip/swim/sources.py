"""Finds the address from which a member's packets arrive, and tests that it leads back to it.

Both steps are ordinary pings, which only the named member answers. The second uses TCP, because a
shared NAT may pass datagrams to a port that its client has recently sent from. Does no I/O.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from ipaddress import ip_address
from typing import Final, NamedTuple

from agent.gossip.swim import wire
from agent.gossip.swim.members import SwimMember
from agent.gossip.swim.transport import GossipTransport
from agent.gossip.timers import Timers
from swarm.util.ip import IPAddress

PING_SECONDS: Final = 3.5
"""Timeout of each of the two pings, in seconds. It lets TCP send its SYN three times."""


class Source(NamedTuple):
    """The source address of a member's packets, and whether it is proven to lead to the member."""

    address: IPAddress
    is_proven: bool


class SourceFinder:
    """Sends the pings that reveal and prove a member's source address."""

    def __init__(
        self, me: SwimMember, transport: GossipTransport, timers: Timers, rng: random.Random
    ) -> None:
        self._me = me
        self._transport = transport
        self._timers = timers
        self._rng = rng
        self._waiting: dict[int, Callable[[IPAddress], None]] = {}

    def find(
        self,
        member: SwimMember,
        target: IPAddress,
        reply_to: IPAddress,
        found: Callable[[Source], None],
    ) -> None:
        """Ping a member at ``target``, and call ``found`` if its answer to ``reply_to`` arrives."""

        def answered(address: IPAddress) -> None:
            if address == target:
                found(Source(address, is_proven=True))
            else:
                self._prove(member, address, reply_to, found)

        ping = self._ping(member, reply_to)

        def give_up() -> None:
            self._waiting.pop(ping.seq_no, None)

        self._waiting[ping.seq_no] = answered
        self._timers.after(PING_SECONDS, give_up)
        self._transport.send_packet(wire.encode_packet(ping), str(target), member.port)

    def acknowledged(self, seq_no: int, host: str) -> None:
        """Handle an ack that has arrived in a datagram from ``host``."""
        if answered := self._waiting.pop(seq_no, None):
            answered(ip_address(host))

    def _prove(
        self,
        member: SwimMember,
        address: IPAddress,
        reply_to: IPAddress,
        found: Callable[[Source], None],
    ) -> None:
        ping = self._ping(member, reply_to)

        def done(reply: wire.StreamMessage | None, _: str) -> None:
            found(Source(address, isinstance(reply, wire.Ack) and reply.seq_no == ping.seq_no))

        host = str(address)
        self._transport.send_request(ping, host, member.port, timeout=PING_SECONDS, done=done)

    def _ping(self, member: SwimMember, reply_to: IPAddress) -> wire.Ping:
        return wire.Ping(
            seq_no=self._rng.getrandbits(32),  # A recorded ack must not match it.
            node=member.name,
            source_addr=reply_to.packed,
            source_port=self._me.port,
            source_node=self._me.name,
        )
