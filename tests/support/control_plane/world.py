"""A swarm of simulated hosts, and its user."""

import asyncio
import contextlib
import importlib
import random
import sys
import time
from collections import deque
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory

from grpc.aio import AioRpcError

from manager.cluster.network_keys import with_first_keys
from manager.cluster.networks import create_network
from manager.raft import RaftRole
from support.control_plane.agents import Agent
from support.control_plane.engine import Dockerd
from support.control_plane.gossip import GossipNetwork
from support.control_plane.hosts import Host, Thread, kill
from support.control_plane.kernel import Kernel
from support.control_plane.managers import CLUSTER, ManagerProcess
from support.control_plane.rpc import Dialer
from support.control_plane.rules import NETWORK, Rules
from support.managers.clock import VirtualClock
from support.managers.cluster import EPOCH_NS
from support.managers.invariants import InvariantChecker
from support.managers.ledger import Ledger
from support.managers.scheduling.services import make_spec
from swarm import model
from swarm.api import codec
from swarm.api.docker.swarmkit import control_pb2, control_pb2_grpc
from swarm.contract import REQUEST_ID_KEY

SHOWN_LINES = 500
MEMORY = Path("/dev/shm")
"""The directory for the hosts' files, where a sync costs nothing."""

_LAZY_MODULES = (
    "agent.engines.docker_plugin",
    "agent.images.engine",
    "agent.tasks.adoption",
    "agent.tasks.one_off_image",
)


class Journal:
    """The log of all processes. An error in it fails the seed."""

    def __init__(self, clock):
        self._clock = clock
        self._lines = deque(maxlen=SHOWN_LINES)
        self.unlisted_at = {}
        """When the leader's list last made a daemon withdraw a task, by host name and task ID."""

    def debug(self, *_, **__):
        """Drop."""

    def info(self, event, **fields):
        thread = asyncio._get_running_loop()
        self._lines.append((self._clock.now / 1000, thread.name if thread else "", event, fields))
        if event == "endpoint.unlisted":
            task_id = fields["container"].rpartition(".")[2]
            self.unlisted_at[thread.host.name, task_id] = self._clock.now

    warning = info

    def error(self, event, **fields):
        failure = AssertionError(f"{event}: {fields}")
        failure.__cause__ = fields.get("exc_info") or sys.exception()
        asyncio.get_running_loop().call_exception_handler({"exception": failure})

    exception = error

    def __str__(self):
        return "\n".join("{:8.3f} {:11} {} {}".format(*line) for line in self._lines)


class _Ledger(Ledger):
    """Also shows each change to the rules, when the first manager applies it."""

    def __init__(self, rules):
        super().__init__()
        self._rules = rules

    def _change(self, position, change):
        super()._change(position, change)
        self._rules.changed(change)


class World:
    """The hosts ``n1``, ``n2`` and so on, of which the first ones are managers.

    Attributes:
        view: the most recent state that any manager has.
        acknowledged: the names of the services whose creation the user has seen succeed.
    """

    stride = 40
    """The number of commands between two comparisons of the managers' snapshots."""

    def __init__(self, seed, directory, *, managers, workers, heartbeat_ticks=1):
        self.seed = seed
        self.rng = random.Random(seed)
        self.clock = VirtualClock()
        self.journal = Journal(self.clock)
        self.heartbeat_ticks = heartbeat_ticks
        numbers = range(1, managers + workers + 1)
        hosts = [Host(self.clock, number, self.rng.randint(1, 3), directory) for number in numbers]
        self.hosts = {host.name: host for host in hosts}
        self._by_address = {host.address: host for host in hosts}
        for host in hosts:
            host.manager = ManagerProcess(self, host) if host.number <= managers else None
            host.kernel, host.engine = Kernel(self, host), Dockerd(self, host)
            host.agent = Agent(self, host)
        self.managers = [host.manager for host in hosts[:managers]]
        self.agents = [host.agent for host in hosts]
        self.gossip = GossipNetwork(self)
        self.checker = InvariantChecker({manager.id: manager for manager in self.managers})
        self.rules = Rules(self)
        self.ledger = _Ledger(self.rules)
        self.acknowledged = set()
        self.view, self._index = None, 0

    def now(self):
        return EPOCH_NS + self.clock.now * 1_000_000

    def host_at(self, target):
        return self._by_address[target.partition(":")[0]]

    def leader(self):
        leaders = [
            each for each in self.managers if each.core and each.core.role is RaftRole.LEADER
        ]
        return max(leaders, key=lambda each: each.core.term, default=None)

    def note_applied(self, manager):
        store = manager.product.store
        if store.index > self._index:
            self.view, self._index = store.view, store.index

    def run(self, seconds):
        self.clock.run(round(seconds * 1000))

    def after(self, seconds, action, *args):
        self.clock.after(round(seconds * 1000), partial(action, *args))

    def require_within(self, seconds, condition, rule="the swarm does not start", step=0.1):
        """Run until a condition holds, and return the seconds that this took.

        ``rule`` is the error message, or a function that returns it.
        """
        elapsed = self.stopwatch()
        while not condition():
            assert elapsed() < seconds, rule() if callable(rule) else rule
            self.run(step)
        return elapsed()

    def stopwatch(self):
        """Return a function that gives the seconds since this call."""
        start = self.clock.now
        return lambda: (self.clock.now - start) / 1000

    def start(self):
        """Start all processes, and wait until all nodes are ready."""
        first, *others = self.managers
        first.start()
        self.require_within(5, first.product.started.is_set)
        self.transact(self._create_objects)
        log = first.product.replication
        for other in others:
            other.start()
            first.main.spawn(
                log.add_member(raft_id=other.id, node_id=other.host.name, addr=other.addr)
            )
            self.require_within(5, partial(self._is_voter, other))
        for agent in self.agents:
            agent.join()
            agent.start()
            self.run(self.rng.random() / 2)  # so that their heartbeats are not in step
        self.require_within(5, self.rules.all_ready)

    def _is_voter(self, manager):
        return manager.id in self.leader().core.log.committed_membership.voters

    def _create_objects(self, tx):
        orchestration = model.OrchestrationConfig(task_history_retention_limit=5)
        cluster = model.Cluster(id=CLUSTER, spec=model.ClusterSpec(orchestration=orchestration))
        tx.create(with_first_keys(cluster, self.rng.randbytes))
        for agent in self.agents:
            spec = model.NodeSpec(desired_role=agent.role)
            tx.create(model.Node(id=agent.host.name, role=agent.role, spec=spec))
        spec = model.NetworkSpec(annotations=model.Annotations(name=NETWORK), attachable=True)
        create_network(tx, spec, network_id=NETWORK)

    def transact(self, build):
        """Commit a transaction at a healthy leader."""
        leader = self.leader()
        task = leader.main.spawn(leader.product.store.transact(build))
        self.require_within(5, task.done, "a transaction hangs")

    def set_availability(self, node_id, availability):
        def build(tx):
            node = tx.nodes.require(node_id)
            tx.update(replace(node, spec=replace(node.spec, availability=availability)))

        self.transact(build)

    def create(self, host, name, mode="replicated", replicas=1, *, networks=(), **settings):
        """Have a user on a manager's host create a service, and try again until that succeeds."""
        spec = make_spec(name, mode, replicas, **settings)
        attachments = tuple(model.NetworkAttachmentConfig(target=each) for each in networks)
        spec = replace(spec, task=replace(spec.task, networks=attachments))
        Thread(host, "user").spawn(self._create(host, spec))

    async def _create(self, host, spec):
        name = spec.annotations.name
        request_id = f"{name}-{self.clock.now}"  # A removed service may be created again.
        request = control_pb2.CreateServiceRequest(spec=codec.encode(spec))
        async with Dialer(self, host.agent.identity).channel(host.manager.addr) as channel:
            create = control_pb2_grpc.ControlStub(channel).CreateService
            while name not in self.acknowledged:
                try:
                    await create(request, metadata=((REQUEST_ID_KEY, request_id),))
                    self.acknowledged.add(name)
                except AioRpcError as error:
                    self.journal.info("user.refused", service=name, reason=error.details())
                    await asyncio.sleep(0.5)

    def tasks(self, name, state=None):
        service = self.view.services.find(name)
        tasks = self.view.tasks.by_service(service.id) if service else ()
        return [task for task in tasks if state in {None, task.status.state}]

    def close(self):
        for manager in self.managers:
            manager.up, manager.core = False, None
        kill(*(thread for host in self._by_address.values() for thread in host.threads))


@cache
def _logging_modules():
    for name in _LAZY_MODULES:
        importlib.import_module(name)
    product = (m for name, m in sys.modules.items() if name.startswith(("agent.", "manager.")))
    return [module for module in product if hasattr(vars(module).get("log"), "warning")]


def _clock(name, read):
    """Return the replacement for a function of ``time``, which differs in simulated threads."""
    real = getattr(time, name)

    def now(*args):
        thread = asyncio._get_running_loop()
        return read(thread) if isinstance(thread, Thread) else real(*args)

    return time, name, now


_CLOCKS = (
    _clock("monotonic", Thread.time),
    _clock("time", lambda thread: (EPOCH_NS / 1e6 + thread.host.clock.now) / 1000),
    _clock("time_ns", lambda thread: EPOCH_NS + thread.host.clock.now * 1_000_000),
    _clock("clock_gettime", lambda thread: thread.host.clock.now / 1000),
    _clock("clock_gettime_ns", lambda thread: thread.host.clock.now * 1_000_000),
)


@contextlib.contextmanager
def simulated_world(seed=0, **options):
    """Yield a world that has yet to start. An error gets the last lines of its log as a note."""
    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(TemporaryDirectory(dir=MEMORY if MEMORY.is_dir() else None))
        world = World(seed, Path(directory), **options)
        replacements = (
            *((module, "log", world.journal) for module in _logging_modules()),
            (random, "_urandom", random.Random(~seed).randbytes),  # the source of all IDs
            *_CLOCKS,
        )
        for owner, name, value in replacements:
            stack.callback(setattr, owner, name, getattr(owner, name))
            setattr(owner, name, value)
        stack.callback(random.setstate, random.getstate())
        random.seed(seed)
        stack.callback(world.close)
        try:
            yield world
        except Exception as error:
            error.add_note(str(world.journal))
            raise
