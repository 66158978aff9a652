"""Injects crashes, power failures, suspended processes, partitions, losses, slow disks."""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, TypeVar

from support.managers.invariants import SimulatedProcess
from support.managers.simulated_group import SimulatedGroup

P = TypeVar("P", bound=SimulatedProcess)


class FaultInjector(Generic[P]):
    """Causes random faults.

    Attributes:
        on: faults happen.
        over: neither faults nor client calls happen any more.
    """

    def __init__(
        self,
        world: SimulatedGroup[P],
        *,
        changes: bool = True,
        crashes: bool = True,
        paces: tuple[tuple[int, int], ...] = ((50, 300), (100, 900), (500, 2000)),
    ) -> None:
        """Choose the kinds of faults for this world.

        Args:
            world: where they happen.
            changes: include random membership changes.
            crashes: include crashes.
            paces: ranges for the time between two faults in milliseconds; one of them is chosen.
        """
        self.world = world
        self.rng = world.rng
        self.on = True
        self.over = False
        every: list[Callable[[], None]] = [
            self._pause,
            self._partition,
            self._isolate_leader,
            self._isolate_at_commit,
            self._one_way,
            self._slow_disk,
            self._slow_disks,
            self._loss,
            self._stragglers,
            self._campaigns,
            self._hang_up,
        ]
        if crashes:
            every += [self._crash, self._crash_leader, self._power_failure, self._write_and_crash]
            every += [self._crash_at_commit]
        if changes:
            every += [self._change, self._change_and_cut]
        # Repeating a few kinds finds more than mixing all of them.
        self._kinds = self.rng.sample(every, self.rng.randrange(3, len(every) + 1))
        self._pace = self.rng.choice(paces)

    def start(self) -> None:
        self._next()
        self._next_client()

    def _next(self) -> None:
        self.world.clock.after(self.rng.randrange(*self._pace), self._strike)

    def _strike(self) -> None:
        if self.on and not self.over:
            strike = self.rng.choice(self._kinds)
            self.world.checker.counts[f"fault {strike.__name__[1:].replace('_', ' ')}"] += 1
            strike()
        if not self.over:
            self._next()

    def _next_client(self) -> None:
        self.world.clock.after(self.rng.randrange(5, 120), self._client)

    def _client(self) -> None:
        if not self.over:
            for _ in range(self.rng.choice((1, 1, 1, 8))):
                self.world.write() if self.rng.random() < 0.7 else self.world.read()
            self._next_client()

    def _victim(self) -> P | None:
        running = self.world.running()
        return self.rng.choice(running) if running else None

    def _crash_node(self, node: P | None) -> None:
        if node is None or node.core is None:
            return
        self.world.crash(node)
        life = node.life

        def back() -> None:
            if node.life == life:
                self.world.start(node)

        self.world.clock.after(self.rng.randrange(1, 3000), back)

    def _crash(self) -> None:
        self._crash_node(self._victim())

    def _crash_leader(self) -> None:
        self._crash_node(self.world.leader())

    def _pause(self) -> None:
        node = self._victim()
        if node is not None and not node.paused:
            self.world.pause(node)
            life = node.life
            self.world.clock.after(
                self.rng.randrange(50, 4000),
                lambda: self.world.resume(node) if node.life == life else None,
            )

    def _block(self, pairs: set[tuple[int, int]]) -> None:
        self.world.blocked |= pairs

        def unblock() -> None:
            self.world.blocked -= pairs

        self.world.clock.after(self.rng.randrange(200, 5000), unblock)

    def _partition(self) -> None:
        ids = list(self.world.nodes)
        self.rng.shuffle(ids)
        cut = self.rng.randrange(len(ids) + 1)
        self._block(
            {(a, b) for a in ids[:cut] for b in ids[cut:]}
            | {(b, a) for a in ids[:cut] for b in ids[cut:]}
        )

    def _isolate_leader(self) -> None:
        self._isolate(self.world.leader())

    def _isolate(self, node: P | None) -> None:
        if node is not None:
            others = [i for i in self.world.nodes if i != node.id]
            self._block({(node.id, i) for i in others} | {(i, node.id) for i in others})

    def _one_way(self) -> None:
        node = self._victim()
        if node is not None:
            others = [i for i in self.world.nodes if i != node.id]
            inward = self.rng.random() < 0.5
            self._block({(i, node.id) if inward else (node.id, i) for i in others})

    def _slow_disk(self) -> None:
        node = self._victim()
        if node is not None:
            node.disk_ms = self.rng.choice(((1, 10), (1, 200), (100, 1500)))

    def _slow_disks(self) -> None:
        """Make writes outlast an election timeout on most members, and heal the others' disks."""
        slow = self.rng.choice(((400, 600), (1000, 3000)))
        for node in self.world.nodes.values():
            node.disk_ms = slow if self.rng.random() < 0.6 else (1, 10)

    def _loss(self) -> None:
        self.world.loss = self.rng.choice((0.0, 0.02, 0.1, 0.4))
        self.world.repeat = self.rng.choice((0.0, 0.1, 0.3))

    def _stragglers(self) -> None:
        self.world.straggle = self.rng.choice((0.0, 0.02, 0.1))
        self.world.delay = self.rng.choice(((1, 5), (1, 20), (1, 120), (50, 400)))

    def _change(self) -> None:
        self.world.grow_or_shrink()

    def _change_and_cut(self) -> None:
        """Start a membership change that reaches few members, or none."""
        leader = self.world.leader()
        if leader is not None:
            others = [i for i in self.world.nodes if i != leader.id]
            self.rng.shuffle(others)
            cut = others[self.rng.randrange(2) :]
            self._block({(leader.id, i) for i in cut} | {(i, leader.id) for i in cut})
            self.world.grow_or_shrink()

    def _write_and_crash(self) -> None:
        """Leave entries on the leader's disk that only some other members have."""
        leader = self.world.leader()
        if leader is not None:
            for _ in range(self.rng.randrange(1, 6)):
                self.world.write()
            life = leader.life
            self.world.clock.after(
                self.rng.randrange(1, 60),
                lambda: self._crash_node(leader) if leader.life == life else None,
            )

    def _crash_at_commit(self) -> None:
        """Crash the leader when only it knows that an entry is committed."""
        self.world.on_commit = self._crash_node

    def _isolate_at_commit(self) -> None:
        """Isolate the leader when only it knows that an entry is committed."""
        self.world.on_commit = self._isolate

    def _power_failure(self) -> None:
        for node in self.world.running():
            if self.rng.random() < 0.8:
                self._crash_node(node)

    def _hang_up(self) -> None:
        """End the connections of a leader that continues to run."""
        leader = self.world.leader()
        if leader is not None:
            self.world.disconnect(leader)

    def _campaigns(self) -> None:
        """Let several members campaign at the same moment."""
        for node in self.world.running():
            if node.core is not None and not node.paused and self.rng.random() < 0.6:
                node.core.campaign()
                node.core.elapsed = self.rng.randrange(20)
                self.world.pump(node)
