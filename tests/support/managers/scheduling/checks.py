"""The scheduler's rules, checked on what is committed and on what the nodes really run."""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass, field

from manager.cluster.homes import homes_of
from manager.cluster.runtime_spec import files_of
from support.managers.scheduling.agents import Worker
from support.managers.scheduling.data import DataRules, is_labelled_sticky, is_sticky
from support.managers.scheduling.exits import ExitRules
from support.managers.scheduling.files import FileRules
from support.managers.scheduling.moves import RACE, MoveRules
from support.managers.scheduling.outages import OutageRules, is_down
from support.managers.scheduling.runs import RunRules
from support.managers.scheduling.services import constraints_of
from support.managers.scheduling.versions import VersionRules
from support.managers.scheduling.waits import WaitRules
from swarm.model import Node, NodeAvailability, NodeState, Service, Task, TaskState, UpdateState
from swarm.settings.compose import MAY_FINISH
from swarm.specs import container_of, update_config_of
from swarm.util.durations import SECOND

CONSTRAINTS = {
    "node.labels.ok==yes": lambda node: node.spec.annotations.labels["ok"] == "yes",
    "node.role!=nothing": lambda _: True,
    "Node.ID!=n1": lambda node: node.id != "n1",
    "node.ip!=192.0.2.2": lambda node: node.status.addr != "192.0.2.2",
}
SLACK = 3 * SECOND // 2
"""Maximum age of the state behind a commit: one round, or a retry after a lost reply."""

RETURN_GRACE = 30 * SECOND

DEFAULT_DELAY = 5
"""Docker's restart delay in seconds, beyond which the delay after a crash does not grow."""

RUNNING, READY = TaskState.RUNNING, TaskState.READY
OWN_ENDS = {TaskState.COMPLETE, TaskState.FAILED, TaskState.REJECTED}
ACTIVE = {UpdateState.UPDATING, UpdateState.ROLLBACK_STARTED}
PAUSED = {UpdateState.PAUSED, UpdateState.ROLLBACK_PAUSED}
COMPLETED = {UpdateState.COMPLETED, UpdateState.ROLLBACK_COMPLETED}


@dataclass(slots=True)
class SlotRecord:
    """What has happened in a slot since it got its present revision."""

    revision: object = None
    created_at: int = 0
    first_ran_at: int = 0
    """When a task first began to run, or ended by itself."""
    failed_early: bool = False
    """The first task ended within the monitoring period."""
    ended: Task | None = None
    """The latest task, if it has ended by itself."""
    replaced: str = ""
    """The id of the last ended task that got a replacement."""
    ran_for: int = 0
    spec: object = None
    spec_changed: int = 0
    earlier: SlotRecord | None = None
    restarts: list[int] = field(default_factory=list)
    taken: bool = False
    """An update has stopped its running task, and no other has run yet."""

    @property
    def has_run(self):
        return bool(self.first_ran_at)


def slot_of(service, task):
    is_global = service.spec.global_ is not None or service.spec.global_job is not None
    return service.id, task.node_id if is_global else task.slot


def revision_of(task):
    return task.spec.force_update, task.job_iteration or files_of(task.spec)


def is_same(one, other):
    """Whether two task specs have the same revision and the same versions of their files."""
    return (one.force_update, files_of(one)) == (other.force_update, files_of(other))


def allows(task_spec, node):
    return all(CONSTRAINTS[text](node) for text in constraints_of(task_spec))


def is_active(task):
    return task.desired_state <= RUNNING >= task.status.state


def state_of(service):
    return service.update_status.state if service.update_status else None


class Checker:
    """Checks a world.

    Attributes:
        counts: what has happened, for the summary.
        last_action: when a user or a fault last did something.
    """

    def __init__(self, world):
        self._world = world
        self._slots = defaultdict(SlotRecord)
        self._running_since = {}
        self._before = {}
        """The tasks that the current commit changes, as they were before it."""
        self._lifetimes = {}
        self._last_stop = {}
        self._spec_changed = {}
        self._nodes_changed = {}
        self._returned_at = {}
        """When the return of each node began, as far as the leader can know."""
        self._updated = []
        self._stranded = set()
        self._drained = set()
        """The IDs of the tasks whose node has been drained."""
        self._creations = defaultdict(list)
        self.counts = Counter()
        self.last_action = 0
        self.data = DataRules(world, self)
        self.moves = MoveRules(world, self)
        self._exits = ExitRules(world, self)
        self.files = FileRules(world, self)
        self._outages = OutageRules(world, self, allows)
        self.waits = WaitRules(world, self)
        self.versions = VersionRules(world, self, is_same)
        self._runs = RunRules(world, self)

    def require(self, condition, rule, *about):
        assert condition, f"{rule}, at {self._world.clock.now} ms: {about}"

    @property
    def _view(self):
        return self._world.store.view

    def _tasks(self, service, slot):
        tasks = self._view.tasks.by_service(service.id)
        return [task for task in tasks if slot_of(service, task) == slot]

    def check(self, changes):
        """Check one commit. It can change a service after tasks that were planned before that."""
        not_yet_changed = {
            change.old.id: change.old
            for change in changes
            if isinstance(change.old, Service) and change.new is not None
        }
        self._before = {it.old.id: it.old for it in reversed(changes) if isinstance(it.old, Task)}
        for change in changes:
            old, new = change.old, change.new
            self.data.check(old, new)
            self.files.check(old, new)
            self._runs.check(old, new)
            self.moves.check(old, new)
            self._exits.check(old, new)
            self.waits.check(old, new)
            self._outages.check(old, new)
            self.versions.check(old, new)
            if isinstance(new, Node):
                self._node_changed(old, new)
            elif isinstance(new, Service):
                not_yet_changed.pop(new.id, None)
                self._service_changed(old, new)
            elif isinstance(change.item, Task):
                service_id = change.item.service_id
                service = not_yet_changed.get(service_id) or self._view.services.get(service_id)
                if service is not None and (change.item.node_id or service.spec.replicated):
                    self._task_changed(service, old, new)
        while self._updated:  # afterwards, because a commit may also remove a slot
            service = self._updated.pop()
            limit = self._world.revision_of(service.spec.task).parallelism
            taken = [key for key, it in self._slots.items() if key[0] == service.id and it.taken]
            self.require(not 0 < limit < len(taken), "parallelism is exceeded", taken)

    # Nodes

    def leader_changed(self):
        """A new leader takes a node's last write for the time of its return."""
        for node_id, time in self._returned_at.items():
            if self._world.now() - time < RETURN_GRACE:
                self._returned_at[node_id] = self._view.nodes.require(node_id).meta.updated_at

    def _node_changed(self, old, node):
        if old is not None and old.certificate != node.certificate:
            return  # it is only busy
        self._nodes_changed[node.id] = self._world.now()
        for container in self._world.agents.containers.values():
            if container.task.node_id == node.id and is_down(node):
                container.given_up = True
        if is_down(node):
            self._stranded.update(task.id for task in self._view.tasks.by_node(node.id))
        if node.spec.availability is NodeAvailability.DRAIN:
            self._drained.update(task.id for task in self._view.tasks.by_node(node.id))
        if old is not None and (old.spec != node.spec or is_down(node)):
            for (_, place), record in self._slots.items():
                record.taken &= place != node.id  # it is unavailable for another reason now

        if old is not None and is_down(old) and not is_down(node):
            self._returned_at[node.id] = self._world.now()
            for task in filter(is_active, self._view.tasks.by_node(node.id)):
                self._returned(task)

    def _returned(self, task):
        """Failed attempts to replace a task do not count once it is back."""
        record = self._slots.get((task.service_id, task.slot))
        if record is None or record.revision != revision_of(task):
            return
        others = [it for it in self._view.tasks.by_slot(task.service_id, task.slot) if it != task]
        is_replaced = any(
            it.node_id and is_active(it) and it.desired_state is RUNNING for it in others
        )
        if task.desired_state is RUNNING and not is_replaced:
            record.ended = None
            record.restarts = [time for time in record.restarts if time <= task.meta.created_at]

    def _is_in_place(self, service, task):
        """Whether a task's node has given no reason to stop it."""
        node = self._view.nodes.require(task.node_id)
        return (
            not is_down(node)
            and node.spec.availability is not NodeAvailability.DRAIN
            and allows(service.spec.task, node)
            and self._world.now() - self._nodes_changed[node.id] > SLACK
        )

    # Tasks

    def _task_changed(self, service, old, new):
        slot = slot_of(service, new or old)
        if old and new and old.status.state < TaskState.SHUTDOWN is new.status.state:
            self._last_stop[slot] = new.status.applied_at
        if new is None or new.desired_state is TaskState.REMOVE:
            if old.desired_state < TaskState.REMOVE:
                self._removed(service, slot, old)
            return
        record = self._slots[slot]
        if (
            old is not None
            and old.node_id
            and is_active(old)
            and is_same(new.spec, service.spec.task)
        ):
            # After a rollback, a task that start-first has kept represents the slot again.
            earlier = record
            while earlier is not None and earlier.revision != revision_of(new):
                earlier = earlier.earlier
            record = self._slots[slot] = earlier or record
        if old is None or not old.node_id:
            self._created(service, record, new, is_new=old is None)
            record = self._slots[slot]  # A resumed update begins a new record.
        is_assigned = new.status.state >= TaskState.ASSIGNED
        was_assigned = old is not None and old.status.state >= TaskState.ASSIGNED
        if is_assigned and not was_assigned:
            self._assigned(service, new)
        if is_assigned and new.desired_state is RUNNING:
            if not was_assigned or old.desired_state is READY:
                self._started(service, slot, record, new)
        elif old is not None and is_active(old) and new.desired_state > RUNNING:
            self._stopped(service, slot, record, old)
        if old is not None and old.status.state < new.status.state:
            self._reported(record, old, new)

    def _created(self, service, record, task, *, is_new):
        now, slot = self._world.now(), slot_of(service, task)
        self.counts["tasks created"] += is_new
        if is_new:
            self._check_rate(service, slot, task)
        # A resumed update starts afresh in a slot that still runs its old task. An attempt that
        # was still under way when the update began is part of that update.
        is_resumed = (
            is_new
            and record.has_run
            and state_of(service) in ACTIVE
            and record.first_ran_at <= service.update_status.started_at
            and task.slot_state.update == service.update_status.started_at
            and any(
                is_active(it) and not is_same(it.spec, task.spec)
                for it in self._tasks(service, slot)
            )
        )
        # A rollback gives one more task to a slot that had ended for good.
        is_revived = (
            state_of(service) is UpdateState.ROLLBACK_STARTED
            and record.ended is not None
            and record.ended.meta.created_at < service.update_status.started_at
            and not task.slot_state.restarts
        )
        if is_revived and record.revision == revision_of(task):
            record.ended, record.restarts = None, []
        if record.revision != revision_of(task) or is_resumed:
            self._slots[slot] = SlotRecord(
                revision_of(task), now, taken=record.taken, earlier=record
            )
        elif record.ended is not None and record.replaced != record.ended.id:
            record.replaced = record.ended.id
            # Start-first has kept the old task, and a later update tries the same spec again.
            is_update = record.ended.status.applied_at < self._spec_changed[service.id] and any(
                is_active(it) and not is_same(it.spec, task.spec)
                for it in self._tasks(service, slot)
            )
            if record.ended.spec == task.spec and not is_update:
                since = max(self._spec_changed[service.id], record.spec_changed)
                allowed = self._may_restart(record, since, -SLACK)
                allowed |= self._is_retried(service, slot, record.ended)
                allowed |= self._moves_live_task(task)
                self.require(allowed, "a restart limit is exceeded", task.id, record.restarts)
            record.restarts.append(task.meta.created_at)
            self.counts["restarts"] += 1
        self._note_spec(self._slots[slot], task)

    def _note_spec(self, record, task):
        if record.spec != task.spec:
            record.spec, record.spec_changed = task.spec, self._world.now()

    def _check_rate(self, service, slot, task):
        """Left alone, a slot gets one task per restart delay, and one that is prepared ahead."""
        times = self._creations[slot, revision_of(task)]
        times.append(task.meta.created_at)
        delay = self._world.revision_of(task.spec).delay * SECOND
        disturbed = max(
            self.last_action, self._spec_changed[service.id], *self._nodes_changed.values()
        )
        calm = [time for time in times if time > disturbed]
        for later, time in enumerate(reversed(calm)):
            is_paced = times[-1] - time + SLACK >= (later - 1) * delay
            self.require(is_paced, "tasks are created too fast", slot, calm)

    def _is_retried(self, service, slot, ended):
        """Docker repeats a start-first update until it pauses, or a new task becomes healthy."""
        agents = self._world.agents
        was_healthy = ended.id in agents.healthy
        if agents.worker_of(ended) is Worker.V0_9:  # Only "Running" shows that a check has passed.
            is_checked = "CMD" in container_of(ended.spec).healthcheck.test
            was_healthy &= ended.id in self._running_since or not is_checked
        is_rollback = state_of(service) is UpdateState.ROLLBACK_STARTED
        # A drain may stop the old task in the commit that makes the next attempt.
        tasks = [self._before.get(it.id, it) for it in self._tasks(service, slot)]
        return (
            not was_healthy
            and update_config_of(service.spec, rollback=is_rollback).start_first
            and state_of(service) not in PAUSED
            and any(
                is_active(it) and it.status.state is RUNNING and not is_same(it.spec, ended.spec)
                for it in tasks
            )
        )

    def _moves_live_task(self, task):
        """Whether a task takes over from one whose node has just been drained or gone down."""
        moved = self._view.tasks.get(task.slot_state.moved_task)
        return (
            moved is not None
            and is_active(moved)
            and (moved.id in self._drained or moved.id in self._stranded)
            and self._world.now() - self._nodes_changed[moved.node_id] <= SLACK
        )

    def _may_restart(self, record, since, slack):
        task = record.ended
        policy, end = self._world.revision_of(task.spec), task.status.applied_at
        if task.status.state is TaskState.COMPLETE and (
            policy.condition != "any" or task.job_iteration is not None
        ):
            return False
        if policy.window:
            since = max(since, end - policy.window * SECOND - slack)
        counted = [time for time in record.restarts if since < time <= end]
        return policy.condition != "none" and not 0 < policy.attempts <= len(counted)

    def _assigned(self, service, task):
        node = self._view.nodes.require(task.node_id)
        if self._world.now() - self._nodes_changed[node.id] > SLACK:
            self.require(allows(task.spec, node), "a task is placed against its constraints", task)
        if service.spec.replicated_job is not None:
            active = [it for it in self._view.tasks.by_service(service.id) if is_active(it)]
            active = [it for it in active if it.id not in self._stranded]
            self.require(len(active) <= 2, "a job runs too many tasks at once", service.id)

    def _started(self, service, slot, record, task):
        """The task may run from now on."""
        revision = self._world.revision_of(task.spec)
        for container in self._world.agents.containers.values():
            other = container.task
            if other.id == task.id or not container.runs or container.given_up:
                continue
            if other.service_id == service.id and slot_of(service, other) == slot:
                overlaps = self._world.revision_of(service.spec.task).start_first
                self.require(overlaps and not service.job_status, "a slot runs twice", slot)
            if other.node_id == task.node_id:
                theirs = self._world.revision_of(other.spec)
                self.require(not (revision.gpus and theirs.gpus), "a GPU is used twice", task.id)
                self.require(
                    not (revision.host_port and theirs.host_port), "a port is used twice", task.id
                )
        ended = record.ended
        if ended is None or record.revision != revision_of(task):
            return
        if ended.id == task.id:
            return  # it has ended between the plan and the commit, so its restart is yet to come
        record.ended, end = None, ended.status.applied_at
        if self.last_action >= end - SLACK:
            return
        if task.meta.created_at < end and task.slot_state.moved_task == ended.id:
            return  # it was prepared for a move, which does not wait
        if self._spec_changed[service.id] > end or ended.spec != task.spec:
            return  # an automatic rollback replaces a waiting task, like any update
        late = self._world.now() - end - revision.delay * SECOND
        self.require(late >= 0, "a restart comes too early", task.id)
        is_reset = ended.status.state is TaskState.COMPLETE or record.ran_for > 12 * SECOND
        has_crashed = ended.id in self._world.agents.started
        is_reset |= has_crashed and revision.delay >= DEFAULT_DELAY
        if is_reset and not (revision.gpus or revision.host_port or service.job_status):
            self.require(
                late <= SLACK or self._has_waited(slot, end),
                "the restart delay is not reset",
                task.id,
            )

    def _has_waited(self, slot, since):
        """Whether another task of the slot has stopped, or a node has changed, since a time."""
        return max([self._last_stop.get(slot, 0), *self._nodes_changed.values()]) > since

    def _stopped(self, service, slot, record, task):
        """The task is told to shut down."""
        is_displaced = self.data.is_released(task) or not self._is_in_place(service, task)
        if task.status.state is not RUNNING or is_displaced:
            record.taken &= any(map(is_active, self._tasks(service, slot)))
            return
        others = [it for it in self._tasks(service, slot) if is_active(it)]
        if service.job_status or any(it.status.state is RUNNING for it in others):
            return
        revision = self._world.revision_of(service.spec.task)
        start_first = revision.start_first and not (revision.volume and is_labelled_sticky(service))
        starts = (
            self._running_since.get(it.id, 0)
            for it in self._tasks(service, slot)
            if it.id != task.id
        )
        if start_first and self.versions.has_successor_finished(task):
            return
        if start_first and self._world.now() - max(starts, default=0) < RACE:
            return  # its replacement has failed between the plan and the commit
        if task.id in self.moves.tasks:
            is_move = is_same(task.spec, service.spec.task)
            self.require(not (is_move and start_first), "a rebalance causes an outage", task.id)
        elif self._running_since.get(task.id, 0) < self._spec_changed[service.id]:
            # A move that a drain has begun goes on if the node becomes active again.
            is_moving = task.id in self._drained and any(
                it.slot_state and it.slot_state.moved_task == task.id for it in others
            )
            is_needed = is_moving or not is_same(task.spec, service.spec.task)
            self.require(is_needed, "a task is replaced needlessly", task.id)
        self.require(others, "nothing is prepared while a task stops", task.id)
        if record.revision != revision_of(task) and record.has_run:
            return  # start-first: its replacement has failed
        record.taken = True
        self.counts["tasks updated"] += 1
        if self._world.now() - self._running_since.get(task.id, 0) >= RACE:
            self._updated.append(service)  # else the slot was still down when the plan was made

    def _removed(self, service, slot, task):
        if all(it.desired_state is TaskState.REMOVE for it in self._tasks(service, slot)):
            self._slots.pop(slot, None)
        if (
            service.spec.replicated is None
            or is_sticky(service)
            or task.status.state is not RUNNING
        ):
            return
        settled = self._world.now() - SLACK
        if not self._is_in_place(service, task) or task.desired_state > RUNNING:
            return
        kept = defaultdict(list)
        for other in self._view.tasks.by_service(service.id):
            if other.desired_state < TaskState.REMOVE and other.node_id:
                kept[other.slot].append(other)
        for tasks in kept.values():
            self.require(
                any(it.status.state is RUNNING or it.meta.updated_at > settled for it in tasks),
                "scaling down keeps a broken task",
                task.id,
            )

    def _reported(self, record, old, task):
        state, time = task.status.state, task.status.applied_at
        if state is RUNNING:
            self._running_since[task.id] = time
        elif state not in OWN_ENDS or old.status.state > RUNNING:
            return
        ran_for = lifetime = time - self._running_since.get(task.id, time)
        revision = self._world.revision_of(task.spec)
        is_one_off = state is TaskState.COMPLETE or revision.condition == "none"
        is_job = is_one_off and not revision.host_port
        if is_job and task.id in self._running_since and getattr(task.status, "healthy_at", None):
            lifetime = time - task.status.healthy_at  # A job's monitoring period began then.
        self._lifetimes[task.id] = lifetime
        if record.revision != revision_of(task):
            record.taken &= state is not RUNNING or task.desired_state > RUNNING
            return
        if old.desired_state > RUNNING:
            return
        if state is not RUNNING and task.id in self._stranded:
            is_returning = time - self._returned_at.get(task.node_id, time) < RETURN_GRACE
            is_result = task.job_iteration and state is TaskState.COMPLETE
            if is_returning and not (is_result or self._exits.is_own_outcome(task)):
                return  # it counts as lost with its node
        record.first_ran_at = record.first_ran_at or time
        record.taken = False
        if state is not RUNNING:
            record.ended, record.ran_for = task, ran_for
            monitor = revision.monitor * SECOND
            is_first = task.meta.created_at <= record.created_at
            has_failed = not (self._has_finished(task) or self.versions.has_outlasted(task))
            record.failed_early |= has_failed and is_first and lifetime < monitor - SECOND // 5

    def _has_finished(self, task):
        """Return whether a task of a one-off service has succeeded."""
        service = self._view.services.get(task.service_id)
        return (
            service is not None
            and MAY_FINISH in service.spec.annotations.labels
            and task.status.state is TaskState.COMPLETE
            and self._world.revision_of(task.spec).condition != "any"
            and not (service.spec.endpoint and service.spec.endpoint.ports)
        )

    # Services

    def _service_changed(self, old, service):
        if old is None or old.spec.task != service.spec.task:
            self._spec_changed[service.id] = self._world.now()
            for node in self._view.nodes:
                if not allows(service.spec.task, node) and (service.id, node.id) in self._slots:
                    self._slots[service.id, node.id].taken = False
        state, status = state_of(service), service.update_status
        if old is None or state is None or status == old.update_status:
            return
        self.counts[state.name.lower().replace("_", " ")] += state != state_of(old)
        if "due to failure" in status.message and state != state_of(old):
            revision = self._world.revision_of(old.spec.task)
            monitor = max(revision.monitor, revision.update_delay) * SECOND
            lifetime = self._lifetimes.get(status.message.split()[-1], 0)
            self.require(lifetime <= monitor + SLACK, "a late failure ends an update", status)
            if state is UpdateState.ROLLBACK_STARTED:
                self.require(
                    service.previous_spec is None, "a rollback would deploy the failed spec"
                )
        if state in COMPLETED and state_of(old) in ACTIVE:
            self._completed(service)

    def wanted_slots(self, service):
        """Return the slots that a service must have, if nodes have room."""
        if service.spec.replicated is not None or service.spec.replicated_job is not None:
            tasks = self._view.tasks.by_service(service.id)
            if service.job_status is not None:
                tasks = [t for t in tasks if t.job_iteration == service.job_status.job_iteration]
            return {slot_of(service, t) for t in tasks if t.desired_state < TaskState.REMOVE}
        return {
            (service.id, node.id)
            for node in self._view.nodes
            if node.status.state is NodeState.READY
            and node.spec.availability is NodeAvailability.ACTIVE
            and allows(service.spec.task, node)
            and self._world.now() - self._nodes_changed[node.id] > SLACK
        }

    def _completed(self, service):
        revision = self._world.revision_of(service.spec.task)
        is_strict = not revision.ratio and revision.action != "continue"
        for slot in self.wanted_slots(service):
            record, tasks = self._slots[slot], self._tasks(service, slot)
            active = [is_same(task.spec, service.spec.task) for task in tasks if is_active(task)]
            is_new = record.revision == (revision.number, files_of(service.spec.task))
            if not is_new:
                self.require(all(active), "completed with an old task", slot)
            elif record.created_at > service.update_status.started_at:
                # A task that returns with its node takes the place of the update's pending one.
                is_running = all(
                    task.status.state is RUNNING or self._is_from_before(service, task)
                    for task in filter(is_active, tasks)
                )
                is_waiting = any(active) and not (record.has_run or is_running)
                self.require(not is_waiting, "completed before a task has run", slot)
                self.require(
                    not (is_strict and record.failed_early and self._was_watched(slot, record)),
                    "completed although a task has failed",
                    slot,
                )

    def _is_from_before(self, service, task):
        """Whether a task was stranded on a node, and is older than the service's update."""
        return task.id in self._stranded and task.meta.created_at < service.update_status.started_at

    def _was_watched(self, slot, record):
        return self._nodes_changed.get(slot[1], 0) < record.created_at

    # The end

    def check_converged(self):
        """Check that all is as specified, some time after the last fault."""
        self.files.check_converged()
        self._runs.check_converged()
        self.waits.check_converged()
        self.versions.check_at_rest()
        for service in self._view.services:
            if service.job_status and service.job_status.next_execution:
                continue  # it never comes to rest
            slots = self.wanted_slots(service)
            tasks = self._view.tasks.by_service(service.id)
            is_stuck = any(t.status.state is TaskState.PENDING for t in tasks) and not all(
                self._has_room(service, slot) for slot in slots if self._is_pending(service, slot)
            )
            is_updating = state_of(service) in ACTIVE
            lacks_nodes = service.spec.global_ is not None and not slots
            may_wait = is_stuck or lacks_nodes
            self.require(may_wait or not is_updating, "an update never ends", service.id)
            size = service.spec.replicated.replicas if service.spec.replicated else None
            if service.spec.replicated_job is not None and not is_stuck:
                size = service.spec.replicated_job.total_completions
            self.require(size in {None, len(slots)}, "the number of slots is wrong", slots)
            may_be_old = is_updating or state_of(service) in PAUSED
            for slot in slots:
                self._check_slot(service, slot, may_be_old=may_be_old or is_stuck)
            for task in tasks:
                if task.status.state is RUNNING:
                    node = self._view.nodes.require(task.node_id)
                    self.require(task.desired_state is RUNNING, "a task never stops", task.id)
                    self.require(
                        self._is_in_place(service, task)
                        or node.spec.availability is NodeAvailability.PAUSE
                        or (may_be_old and allows(task.spec, node)),
                        "a task stays on an excluded node",
                        task.id,
                    )

    def _is_pending(self, service, slot):
        tasks = self._tasks(service, slot)
        return any(task.status.state is TaskState.PENDING for task in tasks)

    def _has_room(self, service, slot):
        revision = self._world.revision_of(service.spec.task)
        home = homes_of(self._view, service.spec).get(slot[1])
        for node in self._view.nodes:
            if home is not None and home.node_id not in {"", node.id}:
                continue
            others = [
                self._world.revision_of(container.task.spec)
                for container in self._world.agents.containers.values()
                if container.task.node_id == node.id
            ]
            if (
                (slot[1] == node.id or isinstance(slot[1], int))
                and node.spec.availability is NodeAvailability.ACTIVE
                and node.id not in self._world.left
                and allows(service.spec.task, node)
                and not (revision.gpus and any(other.gpus for other in others))
                and not (revision.host_port and any(other.host_port for other in others))
            ):
                return True
        return False

    def _check_slot(self, service, slot, *, may_be_old):
        record, tasks = self._slots[slot], self._tasks(service, slot)
        running = [task for task in tasks if task.status.state is RUNNING]
        self.require(len(running) <= 1, "a slot runs twice in the end", slot)
        if running and (may_be_old or is_same(running[0].spec, service.spec.task)):
            return
        if self._is_pending(service, slot) and not self._has_room(service, slot):
            home = homes_of(self._view, service.spec).get(slot[1])
            is_lost = home is not None and home.node_id in self._world.left
            self.require(not is_lost, "a slot waits for a host that is back", slot)
            return
        is_over = (record.ended is not None and not self._may_restart(record, 0, SLACK)) or any(
            self._world.revision_of(task.spec).condition == "none"
            or (task.job_iteration is not None and task.status.state is TaskState.COMPLETE)
            for task in tasks
        )
        # The restart policy of an old task may have ended a slot whose turn has yet to come.
        is_over |= may_be_old and any(
            task.status.state is TaskState.COMPLETE
            and not is_same(task.spec, service.spec.task)
            and self._world.revision_of(task.spec).condition == "on_failure"
            for task in tasks
        )
        is_over |= self._exits.has_succeeded(slot)
        rule = "a slot keeps an old spec" if running else "a slot stays down"
        self.require(is_over, rule, slot, record)
