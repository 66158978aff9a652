"""Stops, starts and restarts services between the faults of the scheduler's simulation.

These requests override restart policies, so the rules here replace those of ``checks``.
"""

from __future__ import annotations

from manager.scheduler.lifecycle import restart_service, start_service, stop_service
from manager.scheduler.report import report_rollout
from support.managers.scheduling.checks import ACTIVE, Checker, is_active, slot_of, state_of
from support.managers.scheduling.scenario import User
from support.managers.scheduling.simulated_swarm import running_world
from swarm.model import Service, Task, TaskState
from swarm.reports.rollout import OBSTACLES, RolloutPhase


def request(world, change, name="web"):
    """Commit a stop, start or restart, and check that it changes nothing that a rollback reads."""

    def build(tx):
        old = tx.services.resolve(name)
        change(tx, old)
        new = tx.services.resolve(name)
        for field in "spec", "spec_version", "endpoint", "last_edit", "rollback_target":
            assert getattr(old, field) == getattr(new, field), field
        assert (old.previous_spec, old.previous_spec_version) == (
            new.previous_spec,
            new.previous_spec_version,
        )

    world.write(build)


class StopChecker(Checker):
    """Checks the promises of a stop and a start."""

    def __init__(self, world):
        super().__init__(world)
        self._completed = set()

    def check(self, changes):
        """Check one commit. It can stop a service after it has started one of its tasks."""
        services = {it.old.id: it.old for it in reversed(changes) if isinstance(it.old, Service)}
        for change in changes:
            old, new = change.old, change.new
            if isinstance(new, Service):
                services[new.id] = new
            if isinstance(new, Service) and old is not None and old.stopped and new.stopped:
                # Two edits in one commit have the same version and time.
                was_edited = old.last_edit != new.last_edit or old.spec != new.spec
                is_same = old.job_status == new.job_status
                self.require(was_edited or is_same, "a stopped job begins or ends a run", new.id)
            if isinstance(new, Task) and (service := self._view.services.get(new.service_id)):
                self._check_task(services.get(service.id, service), old, new)

    def _check_task(self, service, old, task):
        run = slot_of(service, task), task.job_iteration
        if service.job_status and task.slot_state and task.status.state is TaskState.COMPLETE:
            self._completed.add(run)
        if old is None:
            self.counts["tasks created"] += 1
            self.require(run not in self._completed, "a finished job runs again", task.id)
        if is_released(task) and not (old and is_released(old)):
            self.require(not service.stopped, "a stopped service starts a task", task.id)

    def check_stopped(self):
        for service in self._view.services:
            report = report_rollout(self._view, service, self._world.now())
            self.require(report.is_stopped == service.stopped, "the report is wrong", report)
            containers = self._world.agents.containers.values()
            if report.phase is RolloutPhase.STOPPED:
                self.counts["stops observed"] += 1
                runs = any(it.task.service_id == service.id and it.runs for it in containers)
                self.require(not runs, "a running service is reported as stopped", service.id)

    def check_converged(self):
        self.check_stopped()
        for service in self._view.services:
            report = report_rollout(self._view, service, self._world.now())
            tasks = self._view.tasks.by_service(service.id)
            if service.stopped:
                self.require(report.phase is RolloutPhase.STOPPED, "a stop never ends", report)
                self.require(not any(map(is_active, tasks)), "a task stays wanted", service.id)
                continue
            is_held_up = any(slot.wait and slot.wait.cause in OBSTACLES for slot in report.slots)
            is_over = state_of(service) not in ACTIVE
            self.require(is_over or is_held_up, "an update or restart never ends", report)
            if service.spec.replicated is not None:
                self.require(len(report.slots) == report.wanted, "a slot is missing", report)
                marked = [it.id for it in tasks if it.slot_state and it.slot_state.stopped]
                self.require(not marked, "a slot stays stopped", marked)
                running = [it.slot for it in tasks if it.status.state is TaskState.RUNNING]
                is_single = len(running) == len(set(running))
                self.require(is_single, "a slot runs twice in the end", running)


def is_released(task):
    """Return whether a task's node was told to run it."""
    return task.desired_state is TaskState.RUNNING and task.status.state >= TaskState.ASSIGNED


def simulate_stops(seed):
    """Run a seed, and raise an AssertionError if a rule is broken."""
    options = {"nodes": 2 + seed % 2, "history": (1, 2, 5)[seed % 3], "checker": StopChecker}
    with running_world(seed, **options) as world:
        choice = world.rng.choice
        user = User(world, has_extensions=False)
        world.latency = choice((0, 0, 40))
        (user.schedule if seed % 5 == 0 else user.create)("a")
        world.run(choice((0.2, 3, 3)))
        for _ in range(6):
            changes = stop_service, stop_service, start_service, restart_service
            request(world, choice(changes), "a")
            world.run(choice(user.pauses))
            user.act()
            world.run(choice(user.pauses))
            world.checker.check_stopped()
        world.agents.is_calm = True
        for node_id in sorted(world.agents.cut_off):
            world.reconnect(node_id)
        request(world, choice((stop_service, start_service, restart_service)), "a")
        world.run(600)
        world.checker.check_converged()
        return world
