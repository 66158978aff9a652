"""Runs the product's :class:`Manager` on a simulated host, without files or certificates."""

import asyncio
import random
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from manager.clock import Clock
from manager.config import ManagerConfig, Mode
from manager.dispatcher.dispatcher import Dispatcher
from manager.process.components import Components
from manager.process.learners import promote_learners
from manager.process.log import OpenedLog
from manager.process.manager import Manager
from manager.raft import thread as thread_module
from manager.raft.node import RaftNode
from manager.raft.thread import RaftThread
from manager.replication import LogIdentity
from manager.scheduler import Scheduler
from manager.store import Store
from support.control_plane.hosts import Absent, Thread, kill
from support.control_plane.keeper import ask_keeper
from support.control_plane.rpc import Dialer, Server
from support.managers.cluster import Replica, SimulatedStorage, WatchedConfig, WatchedCore
from support.managers.invariants import SimulatedProcess

NOWHERE = Path("/nonexistent")
CLUSTER = "sim"
SERVICES = {"Control", "Dispatcher"}


class ManagerProcess(SimulatedProcess):
    """A manager's disk, and its process with a main thread and a Raft thread.

    Attributes:
        syncs_at: the time before which no sync ends.
        hangs_until: the same for a step of the ``scheduler``, ``allocator`` or ``dispatcher``.
    """

    def __init__(self, world, host):
        super().__init__(id=host.number, bootstrap=host.number == 1)
        self.world = world
        self.host = host
        self.addr = f"{host.address}:2377"
        self.rng = random.Random(world.rng.random())
        self.syncs_at = 0
        self.hangs_until = {}
        self.product = self.server = self.mailbox = None

    @property
    def is_suspended(self):
        return self.up and self.main.paused and self.raft.paused and not self.awaits_main

    def start(self):
        self.up, self.awaits_main = True, False
        self.main = Thread(self.host, "manager")
        self.raft = Thread(self.host, "raft", work=self._sync)
        self.main.spawn(self._run())

    def kill(self):
        self.up = False
        self.core = self.server = self.mailbox = None
        kill(self.main, self.raft)
        for other in self.world.managers:
            if other.core is not None and self.host.connects_to(other.host):
                other.raft.run(other.core.report_disconnected, self.id)

    async def _run(self):
        clock = Clock(wall=self.world.now, monotonic=lambda: round(self.main.time() * 1e9))
        config = ManagerConfig(mode=Mode.JOIN, advertise_addr=self.addr, join_addrs=(self.addr,))
        self.product = Manager(
            NOWHERE, NOWHERE, clock=clock, listener=Absent, config=config, components=_COMPONENTS
        )
        await self.product.run()

    def _sync(self, call, args, done):
        clock, thread = self.host.clock, self.raft

        def finish():
            if clock.now < self.syncs_at:
                clock.after(self.syncs_at - clock.now, finish)
            elif not thread.is_dead:
                done(call(*args))

        clock.after(self.rng.randrange(*self.disk_ms), finish)

    # In place of the log's opener

    async def open(self, _):
        replica = Replica(self.world, self, self.product.store)
        raft = _RaftThread(replica, self._create_node, create_event=_ThreadEvent)
        identity = LogIdentity(cluster_id=CLUSTER, raft_id=self.id, node_id=self.host.name)
        return OpenedLog(log=raft, identity=identity, duties=(partial(promote_learners, raft),))

    def _create_node(self, machine):
        config = WatchedConfig(
            cluster_id=CLUSTER,
            raft_id=self.id,
            node_id=self.host.name,
            addr=self.addr,
            bootstrap=self.bootstrap,
            heartbeat_ticks=self.world.heartbeat_ticks,
            born=self._born,
            seen=self._seen,
        )
        storage = SimulatedStorage(self.disk)
        return RaftNode(
            config=config,
            storage=storage,
            machine=machine,
            transport=_Links(self),
            rng=self.rng,
            create_core=WatchedCore,
        )

    def _born(self, core):
        self.core = core
        self.seen_commit = core.log.snapshot.index

    def _seen(self, core, ready):
        if core is self.core:
            self.world.checker.observe(self, core, ready)


@dataclass
class _Links:
    """Raft's transport. Its streams give up after seconds, so what cannot pass is lost."""

    manager: ManagerProcess

    def send(self, messages):
        here = self.manager.host
        for message in messages if self.manager.up else ():
            peer = self.manager.world.managers[message.to - 1]
            if peer.mailbox is not None and here.connects_to(peer.host):
                arrive = partial(peer.raft.run, peer.mailbox, message)
                here.clock.after(here.latency(peer.host), arrive)

    def update_members(self, members):
        """Everybody is reached by Raft ID."""

    async def run(self, deliver, *_):
        self.manager.mailbox = deliver
        await asyncio.Event().wait()


class _RaftThread(RaftThread):
    async def run(self):
        self._loop = _current().raft
        self._started.set()
        await thread_module.call_in(self._loop, self._run_node)


class _ThreadEvent:
    """The ``threading.Event`` on which the Raft thread waits for a stuck main thread."""

    def __init__(self):
        self._manager = _current()
        self._is_set = False

    def is_set(self):
        return self._is_set

    def set(self):
        self._is_set, self._manager.awaits_main = True, False
        self._manager.raft.release(self)

    def wait(self):
        self._manager.awaits_main = True
        self._manager.raft.hold(self)


def _current():
    return asyncio.get_running_loop().host.manager


def _select_services(services):
    return [each for each in services if each.descriptor.name in SERVICES]


def _dialer(**_):
    return Dialer(_current().world, _current().host.agent.identity)


class _Sockets(Absent):
    """Calls arrive in memory, together with their client's identity."""

    control = directory = NOWHERE
    serve_reads = Absent.run

    def create_server(self, _, options):
        return Server(options=options)

    def identify(self, peer):
        return peer


def _hanging(owner, name, part):
    """Return a subclass in which one step of a part's loop can hang."""
    assert hasattr(owner, name), f"{owner.__name__} has no step {name}"

    async def hang_first(*args):
        manager = _current()
        left = manager.hangs_until.get(part, 0) - manager.host.clock.now
        if left > 0:
            await asyncio.sleep(left / 1000)
        return await getattr(owner, name)(*args)

    return type(owner.__name__, (owner,), {name: hang_first})


_COMPONENTS = Components(
    store=_hanging(Store, "_commit", "allocator"),
    dispatcher=_hanging(Dispatcher, "_store_expired", "dispatcher"),
    scheduler=_hanging(Scheduler, "_follow_clock", "scheduler"),
    ask_keeper=ask_keeper,
    select_services=_select_services,
    dialer=_dialer,
    sockets=_Sockets,
    report_address=Absent.run,
    log_opener=lambda *_: _current(),
    log_follower=Absent,
    image_replicator=Absent,
    autolock=Absent,
    certificate=Absent,
    reconcile_root_ca=Absent.run,
    record_key_age=Absent.run,
    rotate_keys=Absent.run,
)
"""What a simulated manager uses in place of the product's files, keys and sockets."""
