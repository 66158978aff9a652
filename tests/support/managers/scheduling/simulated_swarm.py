"""A store with its scheduler and task reaper. The log is in memory; the other worlds test Raft."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
import re
from dataclasses import replace
from functools import partial
from unittest.mock import patch

from manager.clock import Clock
from manager.cluster.file_versions import update_file
from manager.cluster.homes import release_slot
from manager.cluster.runtime_spec import files_of
from manager.cluster.services import create_service, remove_service, update_service
from manager.cluster.tasks import give_up_task
from manager.process import task_reaper
from manager.scheduler import scheduler
from manager.scheduler.rebalance import plan_moves, start_rebalance
from manager.store import Store
from support.managers.clock import VirtualClock
from support.managers.loop import VirtualLoop
from support.managers.scheduling.agents import Agents, Worker
from support.managers.scheduling.checks import Checker
from support.managers.scheduling.data import host_of
from support.managers.scheduling.outages import ENGINE_LOST
from support.managers.scheduling.services import MS, Revision, make_spec, with_configs
from swarm import model
from swarm.contract import AGENT_VERSION_LABEL, RESTART_NOTICE, UPDATABLE_LABEL
from swarm.errors import PreconditionError, SwarmError, UnavailableError
from swarm.features import FEATURES_LABEL, SUPPORTED
from swarm.model import NodeState
from swarm.release import version
from swarm.settings.policy import STACK_LABEL
from swarm.util.durations import SECOND

EPOCH = 1_700_000_000 * SECOND

MASS_LOSS = "heartbeat failure on many nodes at once; its tasks are not replaced yet"
"""A copy of the managers' text, so that the simulation also runs with the source of 0.5.0."""


class _Log:
    """Fails a seed if the scheduler logs an internal error."""

    def info(self, *_, **__):
        """Nothing to check."""

    warning = info

    def exception(self, *_, **__):
        raise  # noqa: PLE0704  # called in an except block


@contextlib.contextmanager
def running_world(seed=0, **options):
    """Yield a world in which the seed also determines the ids of tasks."""
    rng, numbers = random.Random(~seed), itertools.count()
    with (
        patch.object(scheduler, "new_id", lambda: f"{rng.getrandbits(24):06x}{next(numbers)}"),
        patch.object(scheduler, "log", _Log()),
        patch.object(task_reaper, "log", _Log()),
    ):
        world = SimulatedSwarm(seed, **options)
        try:
            yield world
        finally:
            world.close()


class SimulatedSwarm:
    """A cluster with nodes ``n1``, ``n2`` and so on, each with one GPU and the label ``ok=yes``.

    Attributes:
        latency: longest time that a commit takes, in milliseconds.
        left: ids of the nodes whose hosts have left the swarm.
        loses_answer: the next commit succeeds, but its writers get an error.
    """

    def __init__(self, seed, *, nodes=3, history=5, checker=Checker):
        self.rng = random.Random(seed)
        self.offset = 0  # of the wall clock
        self.clock = VirtualClock()
        self.loop = VirtualLoop(self.clock, work=self._work)
        self.store = Store(clock_ns=self.now)
        self.agents = Agents(self)
        self.checker = checker(self)
        self.revisions = {}
        self.left = set()
        self._outages = {}
        self.latency = 0
        self.loses_answer = False
        self._watch = self.store.watch()
        self._writer = self.loop.spawn(self.store.run(self))
        self._duties = []
        self._writes = set()
        self._numbers = itertools.count()
        orchestration = model.OrchestrationConfig(task_history_retention_limit=history)
        cluster = model.Cluster(id="c", spec=model.ClusterSpec(orchestration=orchestration))
        made = [cluster, *map(_node, range(1, nodes + 1))]
        self.write(lambda tx: [tx.create(item) for item in made])
        self.restart_duties()

    def now(self):
        return EPOCH + self.offset + self.clock.now * MS

    def _work(self, function, arguments, done):
        """Do the work of a thread, which takes as long as the slowest commit."""
        self.clock.after(self.latency, lambda: done(function(*arguments)))

    def run(self, seconds):
        self.clock.run(int(seconds * 1000))

    def close(self):
        for task in (*self._duties, *self._writes, self._writer):
            task.cancel()
        self.loop.turn()

    def restart_duties(self):
        """Start the scheduler and the reaper with empty memory, as on a new leader."""
        for task in self._duties:
            task.cancel()
        self.checker.leader_changed()
        clock = Clock(wall=self.now)
        duties = scheduler.Scheduler(self.store, clock), task_reaper.TaskReaper(self.store, clock)
        self._duties = [self.loop.spawn(duty.run()) for duty in duties]

    def restore(self, index, snapshot):
        """Replace the store's content, and begin to lead."""
        self.store.restore(index, snapshot)
        self._watch = self.store.watch()
        self.restart_duties()

    # The log

    async def settled(self):
        """Proposals are committed one at a time."""

    async def read_barrier(self):
        return self.store.index

    async def propose(self, data):
        if self.latency:
            await asyncio.sleep(self.rng.randrange(self.latency) / 1000)
        results = self.store.apply(self.store.index + 1, data)
        while (commit := self._watch.next_nowait()) is not None:
            self.checker.check(commit.changes)
            for change in commit.changes:
                if isinstance(change.item, model.Task):
                    self.agents.task_changed(change.item, deleted=change.new is None)
        if self.loses_answer:
            self.loses_answer = False
            raise UnavailableError("the answer was lost")
        return results

    # What users and the dispatcher do

    def write(self, build):
        async def transact():
            with contextlib.suppress(UnavailableError, PreconditionError):
                await self.store.transact(build)

        task = self.loop.spawn(transact())
        self._writes.add(task)
        task.add_done_callback(self._writes.discard)

    def call(self, build):
        """Commit a transaction, and return its result or raise its error."""
        task = self.loop.spawn(self._outcome(build))
        self.run(0.1)
        if isinstance(outcome := task.result(), SwarmError):
            raise outcome
        return outcome

    async def _outcome(self, build):
        try:
            return await self.store.transact(build)
        except SwarmError as error:
            return error

    def revision_of(self, task_spec):
        return self.revisions[task_spec.force_update]

    def spec(self, name, mode="replicated", replicas=1, constraints=(), **settings):
        """Return a spec with a new revision."""
        revision = Revision(number=len(self.revisions), **settings)
        self.revisions[revision.number] = revision
        return make_spec(name, mode, replicas, revision, constraints)

    def create(self, spec):
        name = spec.annotations.name
        self.write(lambda tx: create_service(tx, _mounting(tx, spec), service_id=name))

    def update(self, name, change):
        def build(tx):
            service = tx.services.resolve(name)
            update_service(tx, service, _mounting(tx, change(service.spec)))

        self.write(build)

    def put_config(self, name, data, stack=""):
        """Create an updatable config, or change its content, perhaps in a stack's deployment."""
        labels = {UPDATABLE_LABEL: "true", STACK_LABEL: stack}
        annotations = model.Annotations(name=name, labels=labels)
        spec, new_id = (
            model.ConfigSpec(annotations=annotations, data=data),
            f"c{next(self._numbers)}",
        )

        def build(tx):
            if config := tx.configs.find(name):
                update_file(tx, config, spec, new_id=new_id, deploying=bool(stack))
                if config.spec.data != data:
                    self.checker.files.changed(tx, name)
            else:
                tx.create(model.Config(id=new_id, spec=spec))

        self.write(build)

    def rebalance(self, name):
        def build(tx):
            service = tx.services.resolve(name)
            self.checker.moves.planned(tx, service, plan_moves(tx, service, tx.now))
            start_rebalance(tx, service)

        self.write(build)

    def release(self, name, slot, node_id="", *, force=False):
        def build(tx):
            service = tx.services.resolve(name)
            if tx.tasks.by_slot(service.id, slot):
                release_slot(tx, service, slot, node_id, force=force)
                self.checker.data.released(tx, service, slot, node_id)

        self.write(build)

    def redeploy(self, name):
        """Remove a service, and create it again while its tasks are still stopping."""
        new_id = f"{name}-{next(self._numbers)}"

        def build(tx):
            service = tx.services.resolve(name)
            remove_service(tx, service.id)
            create_service(tx, service.spec, service_id=new_id)

        self.write(build)

    def remove(self, name):
        self.write(lambda tx: remove_service(tx, tx.services.resolve(name).id))

    def rejoin(self, node_id):
        """Have a host leave, which ends its containers without a report, and join as a new node."""
        new_id = f"{host_of(node_id)}+{next(self._numbers)}"
        self.left.add(node_id)
        self.cut_off(node_id)
        for container in list(self.agents.containers.values()):
            if container.task.node_id == node_id:
                self.agents.end(container)
        self.write(lambda tx: tx.create(replace(_node(int(host_of(node_id)[1:])), id=new_id)))

    def give_up(self, node_id):
        self.write(lambda tx: [give_up_task(tx, task.id) for task in tx.tasks.by_node(node_id)])

    def follow_advice(self):
        """Run the commands that waiting tasks suggest after their home has joined again."""
        for task in self.store.view.tasks:
            if task.service_id not in self.store.view.services:
                continue
            text = task.status.err
            if command := re.search(r"'swarm service release (\S+)\.(\d+) --to (\S+)'", text):
                self.checker.data.advised(task, command[3])
                self.release(command[1], int(command[2]), command[3])
            elif command := re.search(r"'swarm node replace (\S+) (\S+)'", text):
                self.checker.data.advised(task, command[2])
                self.write(
                    partial(self.follow_successor, task.service_annotations.name, *command.groups())
                )

    def follow_successor(self, name, old, new, tx):
        # Not at the top: the simulation also runs with the source of 0.9, which lacks this module.
        from manager.cluster.successors import follow_successor

        homes = tx.clusters.only().slot_homes
        follow_successor(tx, name, old, new)
        for home in homes:
            if (home.service, home.node_id) == (name, old):
                self.checker.data.released(tx, tx.services.resolve(name), home.slot, new)

    def edit_node(self, node_id, change):
        self.write(lambda tx: tx.update(change(tx.nodes.require(node_id))))

    def set_availability(self, node_id, availability):
        self.edit_node(
            node_id, lambda n: replace(n, spec=replace(n.spec, availability=availability))
        )

    def set_label(self, node_id, value):
        labels = model.Annotations(labels={"ok": value})
        self.edit_node(node_id, lambda n: replace(n, spec=replace(n.spec, annotations=labels)))

    def set_state(self, node_id, state, message=""):
        def change(node):
            return replace(node, status=replace(node.status, state=state, message=message))

        self.edit_node(node_id, change)

    def _go_silent(self, node_id, *stages):
        """Disconnect a node. Each stage has the seconds after which it gets a state and message."""
        outage = self._outages[node_id] = object()

        def enter(state, message):
            if self._outages.get(node_id) is outage and node_id in self.agents.cut_off:
                self.set_state(node_id, state, message)

        self.agents.cut_off.add(node_id)
        for seconds, *status in stages:
            self.clock.after(seconds * 1000, partial(enter, *status))

    def cut_off(self, node_id):
        """Disconnect a node; the dispatcher notices it after a while."""
        self._go_silent(node_id, (5, NodeState.DOWN, ""))

    def lose_with_others(self, node_id):
        """Disconnect a node as in a mass loss, which delays the replacement of its tasks."""
        self._go_silent(node_id, (5, NodeState.DOWN, MASS_LOSS), (60, NodeState.DOWN, ""))

    def stop_daemon(self, node_id, grace):
        """Stop a node's daemon, whose grace period then lasts for ``grace`` seconds."""
        self.set_state(node_id, NodeState.DISCONNECTED, RESTART_NOTICE)
        self._go_silent(node_id, (grace, NodeState.DOWN, ""))

    def impair(self, node_id):
        """Let a node report a problem. It keeps its session, but follows no orders."""
        self.set_state(node_id, NodeState.DISCONNECTED, "its address is gone")
        self._go_silent(node_id)

    def keep_busy(self, node_id):
        """Write a node object every 15 seconds, as a container that comes and goes would."""

        def touch():
            certificate = model.Certificate(csr=str(self.clock.now).encode())
            self.edit_node(node_id, lambda node: replace(node, certificate=certificate))
            self.clock.after(15_000, touch)

        touch()

    def run_docker(self, node_id):
        """Make a node a Docker engine in swarm mode."""
        plugins = (model.PluginDescription(type="Network", name="overlay"),)
        engine = model.EngineDescription(plugins=plugins)
        self.agents.workers[node_id] = Worker.DOCKER
        self.edit_node(
            node_id, lambda n: replace(n, description=replace(n.description, engine=engine))
        )

    def hang_engine(self, node_id):
        """Let a node's engine hang, so that its tasks' exit codes arrive late."""
        outage = self._outages[node_id] = object()

        def report():
            if self._outages.get(node_id) is outage:
                self.edit_node(node_id, _with_lost_engine)

        self.agents.cut_off.add(node_id)
        self.clock.after(5000, report)

    def announce_return(self, node_id):
        """Make a node ready again, before it has reported on its tasks."""
        self._outages.pop(node_id, None)
        self.edit_node(node_id, _returned)

    def reconnect(self, node_id):
        self.announce_return(node_id)
        self.agents.reconnect(node_id)

    def change_leader(self):
        """Discard the leader's memory. Nodes are unknown until they find the new leader."""

        def register(node_id):
            if node_id not in self.agents.cut_off:
                self.set_state(node_id, NodeState.READY)

        self.restart_duties()
        for node in self.store.view.nodes:
            if node.status.state is NodeState.READY and node.id not in self.agents.cut_off:
                self.set_state(node.id, NodeState.UNKNOWN)
                self.clock.after(self.rng.randrange(100, 1500), lambda n=node.id: register(n))


def _mounting(view, spec):
    """Give a spec without configs the current version of each, as ``docker stack deploy`` does."""
    configs = [config for config in view.configs if not config.retired]
    configs.sort(key=lambda config: config.spec.annotations.name)
    return with_configs(spec, configs) if configs and not files_of(spec.task) else spec


def _with_lost_engine(node):
    if node.description.engine is not None:
        return node  # Docker does not report that.
    labels = {AGENT_VERSION_LABEL: version(), FEATURES_LABEL: SUPPORTED}
    labels |= {"overswarm.engine-problem": "no answer", ENGINE_LOST: "true"}
    engine = model.EngineDescription(labels=labels)
    return replace(node, description=replace(node.description, engine=engine))


def _returned(node):
    description = node.description
    if description.engine and ENGINE_LOST in description.engine.labels:
        description = replace(description, engine=None)
    status = replace(node.status, state=NodeState.READY, message="")
    return replace(node, description=description, status=status)


def _node(number):
    gpu = model.NamedGenericResource(kind="gpu", value=f"gpu-{number}")
    return model.Node(
        id=f"n{number}",
        spec=model.NodeSpec(annotations=model.Annotations(labels={"ok": "yes"})),
        status=model.NodeStatus(state=NodeState.READY, addr=f"192.0.2.{number % 256}"),
        description=model.NodeDescription(
            hostname=f"n{number}",
            resources=model.Resources(generic=(model.GenericResource(named_resource_spec=gpu),)),
        ),
    )
