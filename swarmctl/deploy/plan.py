"""Compares a stack with the running services, and describes what a deployment will change.

A plan names the settings that change but not their values, any of which could be a password.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, StrEnum, auto
from typing import Final

from swarm.api.docker.swarmkit import specs_pb2, types_pb2
from swarm.reports.rollout import RolloutPhase, RolloutReport
from swarmctl.deploy.changes import FOR_NEW_TASKS, changed_settings, replaces_tasks
from swarmctl.deploy.files import new_files
from swarmctl.deploy.model import IMAGE_LABEL, ClusterState, Stack, StackService
from swarmctl.deploy.ports import describe_ports
from swarmctl.deploy.specs import is_job, labels_of, runs_once
from swarmctl.text import listed

_PAUSED: Final = (types_pb2.UPDATE_STATE_PAUSED, types_pb2.UPDATE_STATE_ROLLBACK_PAUSED)

_INACTIVE: Final = "its profile is not active"
_VIRTUAL_ADDRESSES: Final = (
    "other services resolve a service's name to a virtual address; tasks.NAME lists its containers"
)


class Action(StrEnum):
    """What a deployment does to a service. ``UPDATE`` leaves its running tasks alone.

    ``START`` only starts a stopped service, which the other changes do too.
    """

    CREATE = "create"
    RESTART = "restart"
    UPDATE = "update"
    RUN = "run"
    START = "start"
    KEEP = "keep"


class Start(Enum):
    """What a service needs of the dependencies that it lists with ``service_started``."""

    WHEN_READY = auto()
    """They are ready. This protects a version that serves, and a job's only run."""
    CAUTIOUS = auto()
    """They are ready, or seem stuck. The service might not get over a start without them."""
    EAGER = auto()
    """Their containers have started, as under Compose."""


@dataclass(slots=True)
class Step:
    """The action for one service. ``force`` replaces its tasks even if their spec is the same."""

    service: StackService
    action: Action
    reason: str = ""
    force: bool = False
    start: Start = Start.WHEN_READY

    @property
    def starts_tasks(self) -> bool:
        """Whether the step runs something anew. Resuming a stopped service does not count."""
        return self.action in {Action.CREATE, Action.RESTART, Action.RUN}


def plan(stack: Stack, cluster: ClusterState) -> list[Step]:
    """Return a step for each service, after the steps of those that it depends on."""
    steps: dict[str, Step] = {}
    for name, service in stack.services.items():
        steps[name] = _step(service, cluster)
        if not steps[name].starts_tasks:
            _follow_dependencies(steps[name], steps)
    # A job prepares the start of its dependents, so it runs again before they do.
    for step in reversed(steps.values()):
        for name in step.service.dependencies:
            job = steps[name]
            if step.starts_tasks and job.action is Action.KEEP and runs_once(job.service.spec):
                job.action = Action.RUN
                job.reason = f"before {step.service.name}"
    for step in steps.values():
        deployed = cluster.services.get(step.service.name)
        if deployed is not None and deployed.stopped:
            step.reason = "; ".join(filter(None, (step.reason, "it is stopped")))
            if step.action is Action.KEEP:
                step.action = Action.START
        step.start = _start(step, cluster)
    return list(steps.values())


def describe(stack: Stack, cluster: ClusterState, steps: list[Step]) -> list[str]:
    """Return the lines of a plan."""
    rows: list[tuple[str, str, list[str]]] = []
    for name in sorted(stack.networks.keys() - cluster.networks.keys()):
        rows.append(("create", f"network {name}", stack.network_notes.get(name, [])))
    for file in new_files(stack, cluster):
        rows.append(("create", f"{file.kind} {file.name.rpartition('-')[0]}", []))
    for step in steps:
        kind = "job" if is_job(step.service.spec) else "service"
        rows.append((step.action, f"{kind} {step.service.name}", _details(step)))
    rows += [("skip", f"job {name}", details) for name, details in stack.skipped_jobs.items()]
    for name in stack.orphans(cluster) if stack.prunes else ():
        heirs = [other.name for other in stack.services.values() if name in other.replaces]
        rows.append(("remove", f"service {name}", [f"before {listed(heirs)}"] if heirs else []))
    for name in stack.left_alone(cluster):
        reason = _INACTIVE if name in stack.inactive else "not in the project; --prune removes it"
        rows.append(("keep", f"service {name}", [reason]))
    width = max(len(subject) for _, subject, _ in rows)
    lines = []
    for action, subject, details in rows:
        head = f"{action:<8} {subject:<{width}}"
        for detail in details or [""]:
            lines.append(f"{head}  {detail}".rstrip())
            head = " " * len(head)
    if any(step.action is not Action.KEEP and _has_virtual_address(step.service) for step in steps):
        lines.append(f"{'note':<8} {_VIRTUAL_ADDRESSES}")
    if any(step.starts_tasks for step in steps):
        lines += [f"{'note':<8} {note}" for note in stack.notes]
    return lines


def _has_virtual_address(service: StackService) -> bool:
    has_names = any(network.aliases for network in service.spec.task.networks)
    return has_names and service.spec.endpoint.mode != types_pb2.ENDPOINT_RESOLUTION_MODE_DNSRR


def _details(step: Step) -> list[str]:
    service = step.service
    if step.action is Action.KEEP:
        return service.not_restored
    details = [step.reason, *describe_ports(service.spec), *service.not_restored, *service.notes]
    if earlier := {*service.dependencies, *service.waits_for}:
        details.append(f"after {listed(earlier)}")
    return details


def _step(service: StackService, cluster: ClusterState) -> Step:
    spec = service.spec
    deployed = cluster.services.get(service.name)
    if deployed is None:
        action = Action.RUN if runs_once(spec) else Action.CREATE
        return Step(service, action, f"image {labels_of(spec)[IMAGE_LABEL]}")
    changes = changed_settings(spec, deployed.spec, cluster)
    reason = f"changes {', '.join(changes)}"
    report = cluster.rollouts.get(service.name)
    if runs_once(spec):
        if changes:
            return Step(service, Action.RUN, reason)
        if report is None or not has_succeeded(report):
            return Step(service, Action.RUN, "its last run has not succeeded")
    elif not is_job(spec):
        # Managers start a slot that has ended only if its task's spec changes.
        has_ended = report is not None and (report.has_given_up or report.finished > 0)
        if any(replaces_tasks(change, spec, cluster) for change in changes):
            return Step(service, Action.RESTART, reason, force=has_ended)
        if has_ended:
            reasons = [reason] if changes else []
            reason = "; ".join([*reasons, "its tasks have stopped"])
            return Step(service, Action.RESTART, reason, force=True)
        if deployed.update_status.state in _PAUSED and not deployed.stopped:
            return Step(service, Action.RESTART, "resumes its paused update")
    if FOR_NEW_TASKS.issuperset(changes):
        reason += ", for new tasks"
    elif "placement" in changes:
        reason += "; no running task moves"
    return Step(service, Action.UPDATE, reason) if changes else Step(service, Action.KEEP)


def has_succeeded(job: RolloutReport) -> bool:
    """Return whether the latest run of a job has succeeded, even if it was stopped since."""
    return job.phase is RolloutPhase.COMPLETE or (job.is_stopped and 0 < job.ready >= job.wanted)


def _start(step: Step, cluster: ClusterState) -> Start:
    service = step.service
    spec = service.spec
    if is_job(spec):
        return Start.WHEN_READY
    if step.action is Action.KEEP:
        return Start.EAGER
    if step.action not in {Action.CREATE, Action.START}:
        states = {task.status.state for task in cluster.tasks_of(service.name)}
        # With a failure action, an early crash would end the update.
        if types_pb2.TASK_STATE_RUNNING in states or not service.resumes:
            return Start.WHEN_READY
    return first_start(spec)


def first_start(spec: specs_pb2.ServiceSpec) -> Start:
    """Return what a service that has no running task needs of its dependencies."""
    if is_job(spec):
        return Start.WHEN_READY
    policy = spec.task.restart
    is_server = policy.condition == specs_pb2.RESTART_CONDITION_ANY or bool(spec.endpoint.ports)
    is_retried = policy.condition != specs_pb2.RESTART_CONDITION_NONE and not policy.max_attempts
    return Start.EAGER if is_server and is_retried else Start.CAUTIOUS


def _follow_dependencies(step: Step, earlier: dict[str, Step]) -> None:
    """If a dependency gets new tasks, rerun a job, or restart a service with ``restart: true``."""
    spec = step.service.spec
    for name, entry in step.service.dependencies.items():
        if not earlier[name].starts_tasks:
            continue
        if runs_once(spec):
            step.action = Action.RUN
        elif entry.get("restart") and not is_job(spec):
            step.action = Action.RESTART
            step.force = True
        else:
            continue
        step.reason = "; ".join(filter(None, (step.reason, f"follows {name}")))
        return
