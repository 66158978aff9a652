"""A simulated swarm whose nodes have sessions with the real dispatcher."""

import asyncio
from contextlib import aclosing
from dataclasses import replace

import pytest

from agent.keeper.orders import Briefing, StopOrders, StoppableTask
from manager.clock import Clock
from manager.dispatcher.dispatcher import Dispatcher
from support.managers.scheduling.queries import deploy, running
from swarm.contract import AGENT_VERSION_LABEL, RESTART_NOTICE
from swarm.errors import PreconditionError
from swarm.model import EngineDescription, KeeperContact, NodeAvailability, NodeState, TaskState
from swarm.settings.stop_grace import stop_grace_of
from swarm.util.durations import SECOND

KEY = bytes(range(32))


class Keeper:
    """The keeper's real logic, on the containers of a simulated node.

    Attributes:
        signals: the (service ID, signal) pairs that it has sent.
        stubborn: the IDs of the services whose tasks ignore their stop signal.
    """

    def __init__(self, world, node_id, lease):
        self._world = world
        self.signals = []
        self.stubborn = set()
        tasks = {
            task_id: StoppableTask(
                container_id=task_id,
                directory="",
                stop_signal="TERM",
                grace=stop_grace_of(it.task),
                is_visible=True,
            )
            for task_id, it in world.agents.containers.items()
            if it.task.node_id == node_id
        }
        briefing = Briefing(node_id=node_id, key=KEY, host="", lease=lease, tasks=tasks)
        self._orders = StopOrders(briefing, {}, self)

    def answer(self, order):
        now = self._world.now() / SECOND
        self._orders.kill_overdue(now)
        return self._orders.answer_untrusted(order, now)

    def is_running(self, task):
        return task.container_id in self._world.agents.containers

    def send_signal(self, task, name):
        if container := self._world.agents.containers.get(task.container_id):
            self.signals.append((container.task.service_id, name))
            if name == "KILL" or container.task.service_id not in self.stubborn:
                self._world.agents.end(container, TaskState.SHUTDOWN)

    def record_stop(self, task_id, now):
        """No other process reads the record here."""


class DispatchedSwarm:
    """Five nodes that send heartbeats, each with one replica of ``web``.

    Attributes:
        keepers: those of the nodes that have no daemon, by node ID.
        unreachable: the nodes whose keepers the leader does not reach.
        without_keeper: the nodes that name no keeper.
    """

    def __init__(self, world, networks=()):
        self.world = world
        clock = Clock(wall=world.now, monotonic=world.now)
        self._dispatcher = Dispatcher(world.store, dict, clock, world.rng, self._ask_keeper)
        self.keepers = {}
        self.without_keeper = set()
        self.unreachable = set()
        self._sessions = {}
        self.lead()
        spec = world.spec("web", replicas=5)
        deploy(world, replace(spec, task=replace(spec.task, networks=networks)))
        self._original = {task.id for task in running(world)}

    def lead(self):
        self._leader = self.world.loop.spawn(self._dispatcher.run())
        for node in self.world.store.view.nodes:
            self.world.run(0.9)  # so that their deadlines differ
            if node.id not in self.world.agents.cut_off:
                self.connect(node.id)

    def resign(self):
        for task in (*self._sessions.values(), self._leader):
            task.cancel()
        self.world.loop.turn()
        self.world.run(0.1)

    def connect(self, node_id, problem=""):
        self.keepers.pop(node_id, None)
        self._sessions[node_id] = self.world.loop.spawn(self._send_heartbeats(node_id, problem))
        self.world.agents.reconnect(node_id)

    def impair(self, node_id):
        self._sessions[node_id].cancel()
        self.connect(node_id, "its networks cannot start")

    def refuse(self, node_id):
        """Let a node ask for a session as one of an outdated release, and return the refusal."""
        self._sessions[node_id].cancel()
        self.world.agents.cut_off.add(node_id)
        node = self.world.store.view.nodes.require(node_id)
        engine = EngineDescription(labels={AGENT_VERSION_LABEL: "0.1.0"})
        description = replace(node.description, engine=engine)

        async def ask():
            with pytest.raises(PreconditionError) as refusal:
                await anext(self._dispatcher.session(node_id, "", description, node.status.addr))
            return str(refusal.value)

        asking = self.world.loop.spawn(ask())
        self.world.run(1)
        return asking.result()

    def live_tasks(self):
        return self._dispatcher._keepers.live_tasks

    def lose(self, *node_ids):
        """Cut nodes off, and check that they are declared down as quickly as ever."""
        for node_id in node_ids:
            self._sessions[node_id].cancel()
            self.world.agents.cut_off.add(node_id)
        self.world.run(18)
        for node_id in node_ids:
            assert self.world.store.view.nodes.require(node_id).status.state is NodeState.DOWN

    def crash_daemon(self, node_id, lease=0):
        """End a daemon unannounced. A locked daemon that starts afterwards asks for a lease."""
        self._sessions[node_id].cancel()
        self.world.agents.cut_off.add(node_id)
        self.keepers[node_id] = Keeper(self.world, node_id, lease)

    def stop_daemon(self, node_id, lease=45, patience=None):
        """Announce a stop, as a daemon does, and wait ``patience`` seconds before exiting."""
        self.crash_daemon(node_id, lease)
        announcement = self.world.loop.spawn(self._send_heartbeats(node_id, RESTART_NOTICE, lease))
        self.world.run(patience or 0.1 + self.world.latency / 500)
        announcement.cancel()

    async def _ask_keeper(self, address, order):
        await asyncio.sleep(0.01)
        if address in self.keepers and address not in self.unreachable:
            return self.keepers[address].answer(order)
        return None

    def drain(self, *node_ids):
        for node_id in node_ids:
            self.world.set_availability(node_id, NodeAvailability.DRAIN)
        self.world.run(5)

    def replaced(self):
        tasks = map(self.world.store.view.tasks.require, self._original)
        return sum(task.desired_state is not TaskState.RUNNING for task in tasks)

    async def _send_heartbeats(self, node_id, problem="", lease=0):
        node = self.world.store.view.nodes.require(node_id)
        keeper = None if node_id in self.without_keeper else KeeperContact(address=node_id, key=KEY)
        stream = self._dispatcher.session(
            node_id, "", node.description, node.status.addr, problem, lease * SECOND, keeper
        )
        async with aclosing(stream):
            session_id = (await anext(stream)).session_id
            while True:
                period = self._dispatcher.heartbeat(node_id, session_id)
                await asyncio.sleep(period / SECOND)
