"""Managers in virtual time, with a bad network, slow disks and crashes.

All random decisions follow from one seed, so a failure can be repeated. There are two kinds of
worlds: ``register`` (Raft cores only) and ``cluster`` (complete managers).
"""

from __future__ import annotations

import abc
import itertools
import random
from collections.abc import Callable
from typing import Generic, TypeVar

from manager.raft import RaftNodeConfig, RaftRole
from manager.raft.membership import ConfChange, ConfChangeType
from manager.raft.messages import RaftMessage
from support.managers.clock import VirtualClock
from support.managers.invariants import InvariantChecker, SimulatedProcess

P = TypeVar("P", bound=SimulatedProcess)

TICK_MS = 100


class SimulatedGroup(abc.ABC, Generic[P]):
    """A group of managers and the network between them.

    Attributes:
        nodes: every process that ever existed.
        blocked: (from, to) pairs between which no message arrives.
        loss, repeat, straggle: probability that a message is lost, doubled, or late by seconds.
        delay: range of a message's delay in milliseconds.
        on_commit: called once, when a leader has applied the next command.
        voters: number of members below which new ones are always added.
        size: largest number of members.
    """

    def __init__(self, seed: int, *, voters: int = 3, size: int = 5) -> None:
        self.seed = seed
        self.rng = random.Random(seed)
        self.clock = VirtualClock()
        self.nodes: dict[int, P] = {}
        self.checker = InvariantChecker(self.nodes)
        self.voters = voters
        self.size = size
        self._next_id = itertools.count(1)
        self.blocked: set[tuple[int, int]] = set()
        self.loss = self.repeat = self.straggle = 0.0
        self.delay = (1, 20)
        self.on_commit: Callable[[P], None] | None = None
        self.snapshot_entries = self.rng.choice((15, 40, 10_000))
        # Short election timeouts cause many terms.
        self.election_ticks = self.rng.choice((2, 3, 10))
        self.trailing = self.rng.choice((0, 3, 20))
        self.start(self.new_node(bootstrap=True))

    # What a process is ------------------------------------------------------------------------

    @abc.abstractmethod
    def make_node(self, raft_id: int, *, bootstrap: bool) -> P:
        """Create a process that was never started."""

    @abc.abstractmethod
    def start(self, node: P) -> None:
        """Start a process from its disk."""

    @abc.abstractmethod
    def end(self, node: P) -> None:
        """End a process. Everything in its memory is lost."""

    @abc.abstractmethod
    def pump(self, node: P) -> None:
        """Carry out a core's pending work."""

    @abc.abstractmethod
    def deliver(self, node: P, message: RaftMessage) -> None:
        """Deliver a message to a process."""

    @abc.abstractmethod
    def pause(self, node: P) -> None:
        """Suspend a process, like SIGSTOP."""

    @abc.abstractmethod
    def resume(self, node: P) -> None:
        """Continue a suspended process."""

    @abc.abstractmethod
    def change(self, node: P, change: ConfChange) -> None:
        """Try a membership change."""

    @abc.abstractmethod
    def transfer(self, node: P) -> None:
        """Try a leadership transfer."""

    @abc.abstractmethod
    def write(self) -> None:
        """Let a client write something."""

    @abc.abstractmethod
    def read(self) -> None:
        """Let a client read something."""

    # Processes ------------------------------------------------------------------------------

    def new_node(self, *, bootstrap: bool = False) -> P:
        node = self.make_node(next(self._next_id), bootstrap=bootstrap)
        self.nodes[node.id] = node
        return node

    def config(self, node: P) -> RaftNodeConfig:
        return RaftNodeConfig(
            cluster_id="sim",
            raft_id=node.id,
            node_id=f"n{node.id}",
            addr=f"host{node.id}",
            bootstrap=node.bootstrap,
            snapshot_entries=self.snapshot_entries,
            trailing_entries=self.trailing,
            election_ticks=self.election_ticks,
        )

    def crash(self, node: P) -> None:
        """Crash a process. What was not synced is lost."""
        if node.syncing is not None and self.rng.random() < 0.5:
            # The batch may be on disk although its sync was interrupted.
            node.disk.save(node.syncing)
        node.life += 1
        node.syncing = None
        node.up = node.paused = False
        self.end(node)
        node.core = None
        self.disconnect(node)

    def disconnect(self, node: P) -> None:
        """End the connections of a process. The others notice it or not."""
        for other in self.running():
            if (node.id, other.id) not in self.blocked and self.rng.random() < 0.7:
                self.clock.after(
                    self.rng.randrange(1, 50), lambda other=other: self._lose(other, node)
                )

    def _lose(self, other: P, node: P) -> None:
        if other.core is not None and not other.paused:
            other.core.report_disconnected(node.id)
            self.checker.counts["connections ended"] += 1

    def running(self) -> list[P]:
        return [node for node in self.nodes.values() if node.core is not None]

    def leader(self) -> P | None:
        """Return the leader with the highest term."""
        leaders = [n for n in self.running() if n.core and n.core.role is RaftRole.LEADER]
        return max(leaders, key=lambda n: n.core.term if n.core else 0, default=None)

    # The network ----------------------------------------------------------------------------

    def transmit(self, message: RaftMessage) -> None:
        """Send a message, which may be lost, doubled or delayed."""
        copies = 1
        if self.rng.random() < self.loss:
            copies = 0
            self.checker.counts["messages lost"] += 1
            sender = self.nodes[message.sender]
            if sender.core is not None and self.rng.random() < 0.3:
                sender.core.report_unreachable(message.to)
        elif self.rng.random() < self.repeat:
            copies = 2
            self.checker.counts["messages repeated"] += 1
        for _ in range(copies):
            delay = self.rng.randrange(*self.delay)
            if self.straggle and self.rng.random() < self.straggle:
                delay = self.rng.randrange(100, 4000)
                self.checker.counts["messages late"] += 1
            self.clock.after(delay, lambda: self._arrive(message))

    def _arrive(self, message: RaftMessage) -> None:
        node = self.nodes[message.to]
        if (message.sender, message.to) in self.blocked:
            self.checker.counts["messages cut off"] += 1
        elif node.core is not None:
            self.deliver(node, message)

    def note_applied(self, node: P) -> None:
        strike = self.on_commit
        if strike is not None and node.core is not None and node.core.role is RaftRole.LEADER:
            self.on_commit = None
            self.clock.after(0, lambda: strike(node))

    # Administration -------------------------------------------------------------------------

    def grow_or_shrink(self) -> None:
        """Try a random membership change or leadership transfer."""
        node = self.leader()
        if node is None or node.core is None or node.paused:
            return
        members = node.core.log.membership.members
        learners = sorted(members.keys() - node.core.log.membership.voters)
        if learners and self.rng.random() < 0.8:
            self.change(node, ConfChange(kind=ConfChangeType.PROMOTE, raft_id=learners[0]))
        elif len(members) < self.voters or (len(members) < self.size and self.rng.random() < 0.3):
            self.add_learner(node)
        elif self.rng.random() < 0.3 and len(members) > 1:
            victim = self.rng.choice(sorted(members))
            self.change(node, ConfChange(kind=ConfChangeType.REMOVE, raft_id=victim))
        elif self.rng.random() < 0.2:
            who = self.rng.choice(sorted(members))
            addr = f"new{self.clock.now}"
            self.change(node, ConfChange(kind=ConfChangeType.UPDATE, raft_id=who, addr=addr))
        else:
            self.transfer(node)

    def add_learner(self, leader: P) -> None:
        newcomer = self.new_node()
        self.start(newcomer)
        self.change(
            leader,
            ConfChange(
                kind=ConfChangeType.ADD_LEARNER,
                raft_id=newcomer.id,
                node_id=f"n{newcomer.id}",
                addr=f"host{newcomer.id}",
            ),
        )

    # The end --------------------------------------------------------------------------------

    def heal(self) -> None:
        """End all faults."""
        self.blocked.clear()
        self.on_commit = None
        self.loss = self.repeat = self.straggle = 0.0
        self.delay = (1, 20)
        for node in list(self.nodes.values()):
            node.disk_ms = (1, 10)
            if node.gone:
                continue
            if not node.up:
                self.start(node)
            elif node.paused:
                self.resume(node)

    def recovered(self) -> bool:
        """Return whether all members have applied everything that the leader has."""
        leader = self.leader()
        if leader is None or leader.core is None:
            return False
        core = leader.core
        members = [self.nodes[raft_id].core for raft_id in core.log.membership.members]
        return core.log.term_of(core.log.commit) == core.term and all(
            member is not None and member.log.applied == core.log.last_index for member in members
        )
