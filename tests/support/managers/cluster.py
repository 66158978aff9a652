"""Complete managers: the real Raft node, store and address allocation, each on its own event loop.

Only the disk, the network, the disk thread and time are simulated. Clients create and remove
networks and services, attach and detach, with the functions that the manager's API uses.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import Any, Self
from unittest.mock import patch

from manager.raft import RaftNode, RaftNodeConfig, StateLostError
from manager.raft import core as core_module
from manager.raft import leader as leader_module
from manager.raft import node as node_module
from manager.raft import snapshots as snapshots_module
from manager.raft.core import RaftCore
from manager.raft.events import RaftRole, RoleChanged
from manager.raft.membership import ConfChange
from manager.raft.messages import RaftMessage
from manager.raft.ready import Ready, StoredState, WriteBatch
from manager.replication import LogMember, RemovedError
from manager.store import Store, Transaction
from support.managers.clients import Clients, RefusedError, look
from support.managers.disk import SimulatedDisk
from support.managers.invariants import SimulatedProcess
from support.managers.ledger import Key, Ledger
from support.managers.loop import VirtualLoop
from support.managers.simulated_group import SimulatedGroup
from swarm.errors import SwarmError, UnavailableError
from swarm.model import Cluster, Node

EPOCH_NS = 1_700_000_000_000_000_000
POOLS = (("10.0.0.0/26", 29), ("10.0.0.0/25", 28), ("10.0.0.0/8", 24))
"""Address pools and subnet sizes: two that are soon full, and the default."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WatchedConfig(RaftNodeConfig):
    """A Raft configuration with callbacks for the simulation."""

    born: Callable[[RaftCore], None]
    seen: Callable[[RaftCore, Ready], None]


class WatchedCore(RaftCore):
    """The real core, which also reports to the simulation."""

    __slots__ = ("_config",)

    def __init__(self, config: WatchedConfig, stored: StoredState, rng: random.Random) -> None:
        super().__init__(config, stored, rng)
        self._config = config
        config.born(self)

    def ready(self) -> Ready:
        ready = super().ready()
        if not ready.idle:
            self._config.seen(self, ready)
        return ready


class NoThread:
    """Replaces the disk thread. The event loop gives its work to the simulated disk."""

    def __init__(self, *_: object, **__: object) -> None:
        pass

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    @staticmethod
    def submit(call: Callable[[], Any]) -> Future[Any]:
        future: Future[Any] = Future()
        future.set_result(call())
        return future


class NoLog:
    """Drops log messages. A failed seed can be repeated instead."""

    def debug(self, *_: object, **__: object) -> None:
        """Drop."""

    info = warning = error = debug


@dataclass(frozen=True, slots=True)
class SimulatedStorage:
    """The Raft node's storage on a simulated disk."""

    disk: SimulatedDisk

    def load(self) -> StoredState:
        return self.disk.load()

    def save(self, batch: WriteBatch) -> None:
        self.disk.save(batch)

    def close(self) -> None:
        """Nothing is open."""


@dataclass(slots=True)
class SimulatedTransport:
    """The Raft node's transport in the simulated network."""

    world: ClusterWorld
    node: SimulatedManager
    life: int

    def send(self, messages: Sequence[RaftMessage]) -> None:
        if self.node.life == self.life:
            for message in messages:
                self.world.transmit(message)

    def update_members(self, members: Mapping[int, LogMember]) -> None:
        """Everybody is reached by raft id here."""

    async def run(
        self,
        deliver: Callable[[RaftMessage], None],
        unreachable: Callable[[int], None],  # the world calls the core directly
        lost: Callable[[int], None],
    ) -> None:
        """Take deliveries until cancelled."""
        self.node.mailbox = deliver
        await asyncio.Event().wait()


@dataclass(slots=True)
class Replica:
    """The real store as the Raft node's state machine, compared with all others."""

    world: ClusterWorld
    node: SimulatedManager
    store: Store
    position: int = 0

    def apply(self, index: int, data: bytes) -> Any:
        committed = self.world.checker.committed.get(index)
        assert committed is not None, f"{self.node.id} applies {index}, which is not committed"
        assert committed[1] == data, f"{self.node.id} applies something else at {index}"
        watch = self.store.watch()
        results = self.store.apply(index, data)
        commit = watch.next_nowait()
        self.position += 1
        changes = commit.changes if commit is not None else ()
        self.world.ledger.applied(self.position, index, data, results, changes)
        if self.position % self.world.stride == 0:
            self.snapshot()
        self.world.note_applied(self.node)
        return results

    def capture(self) -> Callable[[], bytes]:
        position, encode = self.position, self.store.capture()

        def checked() -> bytes:
            data = encode()
            self.world.ledger.snapshot(position, data)
            return data

        return checked

    def snapshot(self) -> bytes:
        return self.capture()()

    def restore(self, index: int, data: bytes) -> None:
        self.store.restore(index, data)
        self.position = self.world.ledger.position(index)
        self.world.checker.counts["snapshots restored"] += 1
        assert self.snapshot() == data, "a restored state is not what was saved"


@dataclass(slots=True, kw_only=True)
class SimulatedManager(SimulatedProcess):
    """A manager process while it runs."""

    skew_ms: int = 0
    loop: VirtualLoop | None = None
    raft: RaftNode | None = None
    replica: Replica | None = None
    main: asyncio.Task[None] | None = None
    mailbox: Callable[[RaftMessage], None] | None = None
    calls: dict[asyncio.Task[Any], None] = field(default_factory=dict)

    async def write(self, build: Callable[[Transaction], Any], request_id: str) -> Any:
        """Serve a write, as the manager's API does: only as the leader."""
        assert self.core is not None
        assert self.replica is not None
        if self.core.role is not RaftRole.LEADER:
            raise self.core.not_leader_error()
        return await self.replica.store.transact(build, request_id=request_id)

    async def read(self, keys: Sequence[Key]) -> tuple[int, tuple[tuple[Key, object], ...]]:
        """Serve a linearisable read, leader or not."""
        assert self.raft is not None
        assert self.replica is not None
        await self.raft.read_barrier()
        store = self.replica.store
        return store.index, tuple((key, look(store.view, key)) for key in keys)


class ClusterWorld(SimulatedGroup[SimulatedManager]):
    """A world of complete managers.

    Attributes:
        ledger: what was committed.
        clients: use the managers.
        stride: number of commands between two comparisons of the replicas' snapshots.
    """

    def __init__(self, seed: int, *, voters: int = 3, size: int = 5) -> None:
        self.ledger = Ledger()
        self.stride = 8
        super().__init__(seed, voters=voters, size=size)
        self.stride = self.rng.choice((1, 4, 16))
        self.clients = Clients(
            self,
            random.Random(self.rng.random()),
            names=tuple(f"net{i}" for i in range(self.rng.choice((2, 5, 10)))),
            nodes=tuple(f"worker{i}" for i in range(self.rng.choice((1, 3, 5)))),
        )

    # Processes ------------------------------------------------------------------------------

    def make_node(self, raft_id: int, *, bootstrap: bool) -> SimulatedManager:
        skew = self.rng.randrange(-5000, 5000)
        return SimulatedManager(id=raft_id, bootstrap=bootstrap, skew_ms=skew)

    def config(self, node: SimulatedManager) -> RaftNodeConfig:
        usual = super().config(node)
        life = node.life

        def born(core: RaftCore) -> None:
            node.core = core
            node.seen_commit = core.log.snapshot.index

        def seen(core: RaftCore, ready: Ready) -> None:
            if node.life == life:
                self.checker.observe(node, core, ready)
                if any(
                    isinstance(event, RoleChanged) and event.role is RaftRole.LEADER
                    for event in ready.events
                ):
                    self._send_clients(node)

        known = {name: getattr(usual, name) for name in RaftNodeConfig.__dataclass_fields__}
        return WatchedConfig(**known, born=born, seen=seen)

    def _send_clients(self, node: SimulatedManager) -> None:
        """Let clients call a new leader before it has applied everything."""
        if len(self.nodes) > 1 and self.rng.random() < 0.7:
            for _ in range(self.rng.randrange(1, 6)):
                self.clock.after(self.rng.randrange(10), lambda: self.clients.write(node))

    def start(self, node: SimulatedManager) -> None:
        assert not node.up
        assert not node.gone
        node.life += 1
        node.up = True
        life = node.life

        def work(
            call: Callable[..., Any], args: tuple[Any, ...], done: Callable[[Any], None]
        ) -> None:
            node.syncing = args[0] if args else None

            def synced() -> None:
                if node.life == life:
                    node.syncing = None
                    done(call(*args))

            self.clock.after(self.rng.randrange(*node.disk_ms), synced)

        def after() -> None:
            if node.life == life and node.core is not None:
                self.checker.check(node)

        # Real clocks differ by a few per cent at most. More would break the leader's lease.
        rate = self.rng.uniform(0.97, 1.03)
        loop = node.loop = VirtualLoop(  # type: ignore[abstract]  # has all that a manager needs
            self.clock, work=work, after=after, rate=rate
        )
        store = Store(clock_ns=lambda: EPOCH_NS + (self.clock.now + node.skew_ms) * 1_000_000)
        store._origin = self.rng.randbytes(8)
        node.replica = Replica(self, node, store)
        raft = node.raft = RaftNode(
            config=self.config(node),
            storage=SimulatedStorage(node.disk),
            machine=node.replica,
            transport=SimulatedTransport(self, node, life),
            rng=random.Random(self.rng.random()),
            create_core=WatchedCore,
        )
        node.main = loop.create_task(_main(raft, store))
        node.main.add_done_callback(lambda task: self._ended(node, life, task))
        loop.turn()

    def _ended(self, node: SimulatedManager, life: int, task: asyncio.Task[None]) -> None:
        """A process may only end by itself if it was removed or its disk is an old copy."""
        if node.life != life:
            return
        cause: BaseException | None = None if task.cancelled() else task.exception()
        while isinstance(cause, BaseExceptionGroup):
            cause = cause.exceptions[0]
        if isinstance(cause, StateLostError):
            assert node.disk.old, f"{node.id} takes itself for an old copy: {cause}"
            self.checker.counts["old copies refused"] += 1
        elif isinstance(cause, RemovedError):
            self.checker.counts["members removed"] += 1
        else:
            raise AssertionError(f"{node.id} ended: {cause!r}") from cause  # noqa: TRY004  # no type is at fault
        node.gone = True
        self.clock.after(0, lambda: self.crash(node) if node.life == life else None)

    def end(self, node: SimulatedManager) -> None:
        assert node.loop is not None
        assert node.main is not None
        node.loop.paused = False
        node.mailbox = None
        for task in (*node.calls, node.main):
            task.cancel()
        node.loop.turn()
        assert node.main.done()
        if not node.main.cancelled():
            node.main.exception()
        assert all(task.done() for task in node.calls)
        node.calls.clear()

    def pause(self, node: SimulatedManager) -> None:
        assert node.loop is not None
        node.paused = node.loop.paused = True

    def resume(self, node: SimulatedManager) -> None:
        assert node.loop is not None
        node.paused = node.loop.paused = False
        node.loop.turn()

    def pump(self, node: SimulatedManager) -> None:
        assert node.raft is not None
        assert node.loop is not None
        node.raft._wake.set()
        node.loop.turn()

    def deliver(self, node: SimulatedManager, message: RaftMessage) -> None:
        assert node.loop is not None
        if node.mailbox is not None:
            node.loop.call_soon(node.mailbox, message)
            node.loop.turn()

    def change(self, node: SimulatedManager, change: ConfChange) -> None:
        assert node.raft is not None
        self._attempt(node, node.raft._change_membership(change))

    def transfer(self, node: SimulatedManager) -> None:
        assert node.raft is not None
        self._attempt(node, node.raft.transfer_leadership())

    def _attempt(self, node: SimulatedManager, coroutine: Coroutine[Any, Any, object]) -> None:
        async def attempt() -> None:
            try:
                await coroutine
            except SwarmError:
                self.checker.counts["administration refused"] += 1

        self._begin(node, attempt)

    @staticmethod
    def _begin(
        node: SimulatedManager, what: Callable[[], Coroutine[Any, Any, Any]]
    ) -> asyncio.Task[Any]:
        assert node.loop is not None
        task = node.loop.create_task(what())
        node.calls[task] = None
        task.add_done_callback(lambda _: node.calls.pop(task, None))
        node.loop.turn()
        return task

    # Calls ------------------------------------------------------------------------------------

    def call(
        self, node: SimulatedManager, handler: Callable[[], Coroutine[Any, Any, Any]]
    ) -> Awaitable[Any]:
        """Call a manager from a client's event loop. The reply may never arrive."""
        loop = self.clients.loop
        answer: asyncio.Future[Any] = loop.create_future()

        def give(result: Any, error: BaseException | None) -> None:
            if not answer.done():
                if error is None:
                    answer.set_result(result)
                else:
                    answer.set_exception(error)
                loop.turn()

        def reply(result: Any, error: BaseException | None) -> None:
            if self.rng.random() < self.loss:
                self.checker.counts["answers lost"] += 1
            else:
                self.clock.after(self.rng.randrange(*self.delay), lambda: give(result, error))

        def finished(task: asyncio.Task[Any]) -> None:
            if task.cancelled():
                reply(None, UnavailableError("the connection broke"))
                return
            error = task.exception()
            if error is not None and not isinstance(error, SwarmError):
                raise error
            reply(None if error else task.result(), error)

        def arrive() -> None:
            if node.core is None:
                reply(None, RefusedError("nobody listens"))
            else:
                self._begin(node, handler).add_done_callback(finished)

        if self.rng.random() < self.loss:
            self.checker.counts["calls lost"] += 1
        else:
            self.clock.after(self.rng.randrange(*self.delay), arrive)
        return answer

    def write(self) -> None:
        """Let some client write something."""
        self.clients.write()

    def read(self) -> None:
        """Let some client read something."""
        self.clients.read()

    def create_cluster(self) -> None:
        """Create the cluster and its nodes on the first manager."""
        pools, size = self.rng.choice(POOLS)

        def build(tx: Transaction) -> None:
            tx.create(Cluster(id="cluster", default_address_pool=(pools,), subnet_size=size))
            for name in self.clients.nodes:
                tx.create(Node(id=name))

        self.clock.run(300)
        first = self.nodes[1]
        self._begin(first, lambda: first.write(build, "founding"))
        self.clock.run(300)
        assert "founding" in self.ledger.requests, "the first manager does not write"

    # The end --------------------------------------------------------------------------------

    def check_recovered(self) -> None:
        """Check that there is one leader, and that all members have its state."""
        leader = self.leader()
        assert leader is not None, "nobody leads after everything is healed"
        assert leader.core is not None
        assert leader.replica is not None
        core, state = leader.core, leader.replica.snapshot()
        assert leader.replica.position == len(self.ledger.indexes), "the leader lacks commands"
        for raft_id in core.log.membership.members:
            member = self.nodes[raft_id]
            assert member.core is not None, f"{raft_id} does not run"
            assert member.replica is not None
            assert member.core.log.applied == core.log.commit, f"{raft_id} has not caught up"
            assert member.replica.snapshot() == state, f"{raft_id} holds other bytes"
        fresh = Store(clock_ns=lambda: 0)
        fresh.restore(leader.replica.store.index, state)
        assert fresh.snapshot() == state, "a restored state is not what was saved"
        for removed in core.log.committed_membership.removed:
            former = self.nodes[removed].core
            assert former is None or former.role is not RaftRole.LEADER
        for node in self.nodes.values():
            assert not node.gone or node.id not in core.log.membership.members, f"{node.id} left"
        assert self.recovered(), "nothing is committed after everything is healed"
        self._check_objects(leader.replica.store)
        assert not self.clients.busy, "clients still wait after everything is healed"
        self.clients.check()

    def _check_objects(self, store: Store) -> None:
        view = store.view
        tables = (view.clusters, view.nodes, view.networks, view.services, view.tasks)
        held = {(table.id, each.id): each for table in tables for each in table.all()}
        assert held == self.ledger.objects, "the state is not what the log's changes make"


async def _main(raft: RaftNode, store: Store) -> None:
    """Run a manager's components."""
    async with asyncio.TaskGroup() as group:
        group.create_task(raft.run())
        group.create_task(store.run(raft))
        await raft.ready()


@contextmanager
def simulated(seed: int) -> Iterator[None]:
    """Replace threads and logging, and make messages small."""
    rng = random.Random(~seed)
    chunk = rng.choice((600, 4000, 512 * 1024))
    with ExitStack() as stack:
        for module, name, value in (
            (node_module, "ThreadPoolExecutor", NoThread),
            (node_module, "log", NoLog()),
            (leader_module, "MAX_APPEND_ENTRIES", rng.choice((2, 8, 4096))),
            (core_module, "MAX_APPLY_ENTRIES", rng.choice((1, 3, 1024))),
            (snapshots_module, "SNAPSHOT_CHUNK_BYTES", chunk),
            (snapshots_module, "SNAPSHOT_WINDOW_BYTES", 4 * chunk),
        ):
            stack.enter_context(patch.object(module, name, value))
        yield
