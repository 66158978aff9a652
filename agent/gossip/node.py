"""Combines SWIM and NetworkDB into one state machine that has no sockets or clock of its own.

The caller passes in everything that arrives, with the time, then takes what the node wants to
send::

    node.start(now)
    node.receive_packet(data, host, port, now)
    while node.work(now): ...
    node.tick(now)
    for output in node.take_outputs(): ...
    for change in node.take_changes(): ...
    sleep until node.next_deadline()
"""

from __future__ import annotations

import ipaddress
import random
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from typing import Final

from agent.gossip.config import GossipConfig
from agent.gossip.networkdb.core import NetworkDB
from agent.gossip.networkdb.tables import TableChange
from agent.gossip.networkdb.wire import DirectMessage, encode
from agent.gossip.rejects import GossipReject
from agent.gossip.swim.core import Swim
from agent.gossip.swim.security import GossipKey, GossipKeyring
from agent.gossip.swim.transport import Frame, GossipTransport, Output, StreamRequest
from agent.gossip.timers import Timer, Timers
from swarm.errors import InvalidArgumentError

WORK_SLICE: Final = 64  # Messages processed per call of work(), which takes a few milliseconds.
# Initial delay before retrying unreachable seeds, in seconds. It doubles with each attempt.
MIN_SEED_PAUSE: Final = 1.0
MAX_SEED_PAUSE_ALONE: Final = 10.0  # Upper limit of that delay while this node has no peers.


class GossipNode:
    """The gossip state machine of one node. The caller supplies the network and the clock."""

    def __init__(
        self,
        config: GossipConfig,
        *,
        keys: Iterable[GossipKey],
        rng: random.Random,
        make_nonce: Callable[[], bytes],
        now: float,
    ) -> None:
        self.config = replace(config, advertise_host=_parse_address(config.advertise_host))
        self.name = config.node_name or random_name(rng)
        self.address = (self.config.advertise_host, config.advertise_port)
        self.keyring = GossipKeyring(keys)
        self.timers = Timers(now)
        self.rejects: Counter[GossipReject] = Counter()
        self.transport = GossipTransport(self.keyring, make_nonce=make_nonce, rejects=self.rejects)
        self.swim = Swim(
            self.config,
            name=self.name,
            timers=self.timers,
            rng=rng,
            transport=self.transport,
            rejects=self.rejects,
        )
        self.db = NetworkDB(self.swim, timers=self.timers, rng=rng, rejects=self.rejects)
        self.seeds: tuple[tuple[str, int], ...] = ()
        self._rng = rng
        self._seed_timer: Timer | None = None
        self._seed_pause = MIN_SEED_PAUSE
        self._started = False

    def start(self, now: float) -> None:
        self.timers.start(now)
        self._started = True
        self.swim.start()
        self.db.start()
        self._join_seeds()

    def tick(self, now: float) -> None:
        """Advance the clock to ``now`` and run all timers that are due."""
        self.timers.advance(now)
        if self._started:
            self.timers.run_due()

    def work(self, now: float) -> bool:
        """Process a batch of queued messages, and return whether more remain."""
        self.timers.advance(now)
        messages = self.swim.work(WORK_SLICE)
        events = self.db.work()
        return messages or events

    @property
    def has_work(self) -> bool:
        """Whether :meth:`work` has anything to do."""
        return self.swim.has_work or self.db.has_work

    def next_deadline(self) -> float | None:
        """Return when :meth:`tick` is due, on the caller's clock."""
        return self.timers.next_deadline()

    def receive_packet(self, data: bytes, host: str, port: int, now: float) -> None:
        """Handle a received datagram. Acks are added to the outputs immediately."""
        self.timers.advance(now)
        self.swim.receive_packet(data, host, port)

    def serve_stream(self, frame: Frame, now: float) -> bytes | None:
        """Handle a request received over TCP, and return the reply frame, if any."""
        self.timers.advance(now)
        return self.swim.serve_stream(frame)

    def finish_request(
        self, request: StreamRequest, reply: Frame | None, error: str, now: float
    ) -> None:
        """Handle the outcome of a request that this node sent over a stream."""
        self.timers.advance(now)
        self.transport.finish_request(request, reply, error)

    def take_outputs(self) -> list[Output]:
        """Return the packets, stream requests and log events queued since the last call."""
        outputs = self.transport.outputs
        self.transport.outputs = []
        return outputs

    def take_changes(self) -> list[TableChange]:
        return self.db.state.tables.take_changes()

    def send_direct(self, member: str, body: bytes) -> None:
        """Send an unreliable datagram to one member, even if it is considered dead."""
        self.swim.send_user_message(member, encode(DirectMessage(body)))

    def take_direct(self) -> list[bytes]:
        messages = self.db.direct_messages
        self.db.direct_messages = []
        return messages

    def set_seeds(self, seeds: Iterable[tuple[str, int]]) -> None:
        """Set the seed addresses, and schedule joins to those that are not members yet.

        Setting the same seeds again starts a new attempt to join those that are missing.

        Raises:
            InvalidArgumentError: a host is not an IP address, or a port is out of range.
        """
        addresses = set()
        for host, port in seeds:
            if not 0 < port <= 0xFFFF:
                raise InvalidArgumentError(f"{port} is not a port")
            addresses.add((_parse_address(host), port))
        wanted = tuple(sorted(addresses - {self.address}))
        if wanted == self.seeds and not self._missing_seeds():
            return
        self.seeds = wanted
        self._seed_pause = MIN_SEED_PAUSE
        if self._started:
            self._join_seeds()

    def is_known_host(self, host: str) -> bool:
        """Return whether an IP address belongs to a seed, or to a current or recent member."""
        if self.db.state.nodes.at_host(host):
            return True
        return any(host == seed_host for seed_host, _ in self.seeds)

    def _missing_seeds(self) -> list[tuple[str, int]]:
        members = {(member.host, member.port) for member in self.swim.members.living()}
        return [seed for seed in self.seeds if seed not in members]

    def _join_seeds(self) -> None:
        """Contact the seeds that are not members yet, retrying with exponential backoff."""
        if self._seed_timer is not None:
            self._seed_timer.cancel()
        missing = self._missing_seeds()
        alone = len(self.swim.members.living()) <= 1
        for host, port in missing:
            delay = 0.0 if alone else self._rng.random() * self.config.timing.rejoin_jitter
            self.timers.after(delay, partial(self.db.join, host, port))
        pause = self.config.timing.rejoin_interval
        if missing or alone:
            longest = MAX_SEED_PAUSE_ALONE if alone else pause
            pause = min(pause, self._seed_pause)
            self._seed_pause = min(longest, self._seed_pause * 2)
        else:
            self._seed_pause = MIN_SEED_PAUSE
        self._seed_timer = self.timers.after(pause, self._join_seeds)


def random_name(rng: random.Random) -> str:
    """Return 12 random hexadecimal digits, at least one of them a letter, as engines require."""
    while True:
        name = f"{rng.getrandbits(48):012x}"
        if not name.isdecimal():
            return name


def _parse_address(host: str) -> str:
    try:
        return str(ipaddress.ip_address(host))
    except ValueError as error:
        raise InvalidArgumentError(f"{host!r} is not an IP address") from error
