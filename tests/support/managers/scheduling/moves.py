"""The rules for drains and rebalancing."""

from __future__ import annotations

from collections import Counter, defaultdict

from support.managers.scheduling.data import is_sticky
from support.managers.scheduling.services import MS
from swarm.model import Node, NodeAvailability, NodeState, Service, Task, TaskState

RUNNING = TaskState.RUNNING
RACE = 200 * MS
"""A plan that was made before a change may be committed this long after it."""

OUTAGE = "a drain causes an outage"
ENDLESS = "a drain waits for a replacement that cannot start"
OWN_ENDS = {TaskState.COMPLETE, TaskState.FAILED, TaskState.REJECTED}

RETRY_WINDOW = 30_000 * MS
LONGEST_BACKOFF = 15_000 * MS
"""The most that the backoff adds to a restart delay that begins within the window."""
PATIENCE = 75_000 * MS
"""The window for retries, and the time that the slowest tasks then need to stop and to start."""


def _essence(item):
    if isinstance(item, Service):
        return item.spec
    return item.spec.annotations, item.status.state is NodeState.DOWN


class MoveRules:
    """A service does not go down because it moves, and a rebalance makes no needless move.

    Attributes:
        tasks: ids of the tasks that a rebalance was to move.
    """

    def __init__(self, world, checker):
        self._world = world
        self._checker = checker
        self.tasks = set()
        self._changed = {}
        """When a service's spec, or anything of a node but its availability, last changed."""
        self._disturbed_at = 0
        self._drained_at = {}
        self._failed_at = defaultdict(int)
        self._reported_at = defaultdict(int)

    def planned(self, view, service, moves):
        """Check the moves of a rebalance before they are stored."""
        require = self._checker.require
        require(not (moves and is_sticky(service)), "a rebalance moves a slot from its data")
        load = Counter(
            task.node_id
            for task in view.tasks.by_service(service.id)
            if task.desired_state <= RUNNING >= task.status.state
        )
        for task, _, node_id in moves:
            require(load[task.node_id] > load[node_id] + 1, "a move gains nothing", load, task.id)
            load.update({task.node_id: -1, node_id: 1})
            self.tasks.add(task.id)
            self._checker.counts["moves planned"] += 1
        sources, targets = {move.task.node_id for move in moves}, {move.node_id for move in moves}
        require(not sources & targets, "a node gives and takes tasks", moves)

    def check(self, old, new):
        now = self._world.now()
        if isinstance(old, Service | Node) and new and _essence(old) != _essence(new):
            self._changed[old.id] = now
        if isinstance(old, Node) and new and (old.spec, old.status) != (new.spec, new.status):
            self._disturbed_at = now
            if old.spec.availability is not new.spec.availability:
                self._drained_at[new.id] = now
        if not (isinstance(old, Task) and new):
            return
        if old.status.state is not new.status.state:
            self._reported_at[old.service_id] = now
            if new.status.state in OWN_ENDS:
                self._failed_at[old.service_id, old.slot] = now
        was_serving = old.status.state is old.desired_state is RUNNING
        if was_serving and new.desired_state is TaskState.SHUTDOWN:
            self._stopped(old)

    def _movable_service(self, task):
        """Return a task's service if the task is on a drained node, and the rules apply to it."""
        view = self._world.store.view
        service, node = view.services.get(task.service_id), view.nodes.require(task.node_id)
        if (
            service is None
            or service.spec.replicated is None
            or is_sticky(service)
            or node.spec.availability is not NodeAvailability.DRAIN
            or node.status.state is NodeState.DOWN
            or any(self._world.now() - self._changed.get(it.id, 0) < RACE for it in (service, node))
        ):
            return None
        return service

    def _stopped(self, task):
        service = self._movable_service(task)
        if service is None:
            return
        is_start_first = self._world.revision_of(service.spec.task).start_first
        if is_start_first and self._checker.versions.has_successor_finished(task):
            return
        if not (is_start_first or self._takers(service, task, is_start_first=True)):
            return  # Its restart policy allows no replacement, or no further one.
        self._checker.counts[f"{'start' if is_start_first else 'stop'}-first drains"] += 1
        others = self._takers(service, task, is_start_first)
        starting = [it.id for it in others if self._can_start(it, self._drained_at[task.node_id])]
        is_served = any(it.status.state is RUNNING for it in others)
        # Another replica may have served, or failed, when the plan was made.
        is_race = self._world.now() - self._reported_at[service.id] < self._world.latency * 4 * MS
        self._checker.require(
            is_served or not starting or (is_race and not is_start_first), OUTAGE, task.id, starting
        )

    def _takers(self, service, task, is_start_first):
        """Return the tasks that could take over from one on a drained node."""
        return [
            other
            for other in self._world.store.view.tasks.by_service(service.id)
            if other.desired_state <= RUNNING and (other.slot == task.slot) is is_start_first
            if other.id != task.id
        ]

    def _can_start(self, task, drained_at):
        if not TaskState.ASSIGNED <= task.status.state < RUNNING:
            return False
        node = self._world.store.view.nodes.require(task.node_id)
        if node.status.state in {NodeState.DOWN, NodeState.DISCONNECTED}:
            return False
        if node.spec.availability is NodeAvailability.DRAIN:
            return False
        if self._world.now() - self._changed.get(node.id, 0) < RACE:
            return False  # The node may have been down when the plan was made.
        has_failed = self._failed_at[task.service_id, task.slot] >= drained_at
        delay = self._world.revision_of(task.spec).delay * 1000 * MS
        is_late = self._world.now() + delay + RACE > drained_at + RETRY_WINDOW - LONGEST_BACKOFF
        return not (has_failed and is_late)

    def check_drains_end(self):
        """Check that no task has stayed on a drained node for longer than its successors need."""
        if self._world.now() - self._disturbed_at < PATIENCE:
            return
        for task in self._world.store.view.tasks:
            is_serving = task.desired_state is task.status.state is RUNNING
            if is_serving and (service := self._movable_service(task)):
                is_settled = self._world.now() - self._changed.get(service.id, 0) > PATIENCE
                self._checker.require(not is_settled, ENDLESS, task.id)
