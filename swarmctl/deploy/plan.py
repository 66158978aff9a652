"""Compares a stack with the running services, and describes what a deployment will change.

A plan names the settings that change but not their values, any of which could be a password.
"""

from __future__ import annotations

import copy
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Final

from swarm.api.docker.swarmkit.specs_pb2 import ServiceSpec
from swarm.contract import SCHEDULE_LABEL
from swarm.docker.convert import Json, from_json, to_json
from swarm.docker.json_fields import snake_case
from swarm.images.reference import CONSTRAINT_PREFIX
from swarm.settings import labels
from swarmctl.deploy.files import used_files
from swarmctl.deploy.model import (
    IMAGE_LABEL,
    ClusterState,
    FileName,
    Stack,
    StackService,
    container_of,
    is_job,
)
from swarmctl.deploy.placement import constraints_of, may_run_on
from swarmctl.deploy.ports import describe_ports
from swarmctl.engineapi.service_specs import with_defaults
from swarmctl.text import listed

_COMPOSE_NAMES: Final = {
    "Args": "command",
    "Command": "entrypoint",
    "Dir": "working_dir",
    "EndpointSpec": "ports",
    "Hosts": "extra_hosts",
    "LogDriver": "logging",
    "Mode": "replicas",
    "Mounts": "volumes",
    "Privileges": "security_opt",
}
_WITHOUT_RESTART: Final = frozenset({"replicas", "update_config", "rollback_config"})
_LABEL: Final = "label "


class Action(StrEnum):
    """What a deployment does to a service. ``UPDATE`` leaves its running tasks alone."""

    CREATE = "create"
    RESTART = "restart"
    UPDATE = "update"
    RUN = "run"
    KEEP = "keep"


@dataclass(slots=True)
class Step:
    """The action for one service. ``force`` replaces its tasks even if their spec is the same."""

    service: StackService
    action: Action
    reason: str = ""
    force: bool = False

    @property
    def starts_tasks(self) -> bool:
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
    return list(steps.values())


def runs_once(spec: Json) -> bool:
    """Return whether a service is a job that deployments run, rather than a schedule."""
    return is_job(spec) and SCHEDULE_LABEL not in spec["Labels"]


def orphans(stack: Stack, cluster: ClusterState) -> list[str]:
    """Return the deployed services that the project no longer has."""
    return sorted(cluster.stack_services(stack.name).keys() - stack.services.keys())


def describe(stack: Stack, cluster: ClusterState, steps: list[Step], *, prune: bool) -> list[str]:
    """Return the lines of a plan."""
    rows: list[tuple[str, str, list[str]]] = []
    for name in sorted(stack.networks.keys() - cluster.networks.keys()):
        rows.append(("create", f"network {name}", []))
    for file, spec in stack.files.items():
        if FileName(file.kind, spec["Name"]) not in cluster.files:
            rows.append(("create", f"{file.kind} {spec['Name'].rpartition('-')[0]}", []))
    for step in steps:
        kind = "job" if is_job(step.service.spec) else "service"
        rows.append((step.action, f"{kind} {step.service.name}", _details(step)))
    for name in orphans(stack, cluster):
        if prune:
            rows.append(("remove", f"service {name}", []))
        else:
            rows.append(("keep", f"service {name}", ["not in the project; --prune removes it"]))
    width = max(len(subject) for _, subject, _ in rows)
    lines = []
    for action, subject, details in rows:
        head = f"{action:<8} {subject:<{width}}"
        for detail in details or [""]:
            lines.append(f"{head}  {detail}".rstrip())
            head = " " * len(head)
    return lines


def changed_settings(spec: Json, deployed: Json, cluster: ClusterState) -> list[str]:
    """Return the names of the settings in which two specs of a service differ."""
    new = _settings(spec, cluster)
    old = _settings(deployed, cluster)
    return sorted(name for name in new.keys() | old.keys() if new.get(name) != old.get(name))


def as_update(spec: Json, deployed: Json, cluster: ClusterState) -> Json:
    """Return the spec to send for an existing service.

    An equivalent task template is kept as it is stored. Other clients spell out defaults, and
    managers would replace the tasks for that difference alone.
    """
    stored = deployed["TaskTemplate"]
    template = spec["TaskTemplate"] | {"ForceUpdate": stored["ForceUpdate"]}
    changes = changed_settings(deployed | {"TaskTemplate": template}, deployed, cluster)
    if not changes:
        template = dict(stored)
    elif changes == ["placement"]:
        template = stored | {"Placement": template["Placement"]}
    return spec | {"TaskTemplate": template}


def _details(step: Step) -> list[str]:
    if step.action is Action.KEEP:
        return []
    service = step.service
    details = [step.reason, *describe_ports(service.spec), *service.notes]
    if service.dependencies:
        details.append(f"after {listed(service.dependencies)}")
    return details


def _step(service: StackService, cluster: ClusterState) -> Step:
    spec = service.spec
    deployed = cluster.services.get(service.name)
    if deployed is None:
        action = Action.RUN if runs_once(spec) else Action.CREATE
        return Step(service, action, f"image {spec['Labels'][IMAGE_LABEL]}")
    changes = changed_settings(spec, deployed["Spec"], cluster)
    reason = f"changes {', '.join(changes)}"
    if runs_once(spec):
        if changes:
            return Step(service, Action.RUN, reason)
        if not _has_completed(deployed):
            return Step(service, Action.RUN, "its last run has not succeeded")
    elif not is_job(spec):
        if any(_replaces_tasks(change, spec, cluster) for change in changes):
            return Step(service, Action.RESTART, reason)
        if deployed.get("UpdateStatus", {}).get("State", "").endswith("paused"):
            return Step(service, Action.RESTART, "resumes its paused update")
        if _has_given_up(deployed, cluster):
            return Step(service, Action.RESTART, "its tasks have stopped", force=True)
    return Step(service, Action.UPDATE, reason) if changes else Step(service, Action.KEEP)


def _follow_dependencies(step: Step, earlier: dict[str, Step]) -> None:
    """Run a job again after a dependency, and likewise restart a service with ``restart: true``."""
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


def _has_completed(job: Json) -> bool:
    status = job["ServiceStatus"]
    if size := job["Spec"]["Mode"].get("ReplicatedJob"):
        return bool(status["CompletedTasks"] >= size["TotalCompletions"])
    return bool(status["CompletedTasks"] and not status["DesiredTasks"])


def _has_given_up(deployed: Json, cluster: ClusterState) -> bool:
    """Return whether a service lacks tasks that its restart policy will not replace."""
    spec = deployed["Spec"]
    policy = spec["TaskTemplate"].get("RestartPolicy", {})
    if policy.get("Condition", "any") == "any" and not policy.get("MaxAttempts"):
        return False
    tasks = cluster.tasks_of(spec["Name"])
    live = [task for task in tasks if is_live(task)]
    return bool(tasks and len(live) < deployed["ServiceStatus"]["DesiredTasks"])


def is_live(task: Json) -> bool:
    """Return whether a task runs or is going to."""
    has_ended = task["Status"]["State"] in {
        "complete",
        "failed",
        "rejected",
        "shutdown",
        "orphaned",
    }
    return not has_ended and task["DesiredState"] not in {"shutdown", "remove"}


def _replaces_tasks(setting: str, spec: Json, cluster: ClusterState) -> bool:
    if setting == "placement":
        in_use = cluster.running_on(spec["Name"]) & cluster.nodes.keys()
        return not all(may_run_on(spec, cluster.nodes[node_id]) for node_id in in_use)
    if not setting.startswith(_LABEL):
        return setting not in _WITHOUT_RESTART
    key = setting.removeprefix(_LABEL)
    label = labels.find(key, labels.Place.SERVICE)
    if label is None:
        return False
    if label.change is labels.Change.FIRST_REPLACES_TASKS:
        return key not in cluster.services[spec["Name"]]["Spec"]["Labels"]
    return label.change is labels.Change.REPLACES_TASKS


def _settings(spec: Json, cluster: ClusterState) -> dict[str, Any]:
    """Flatten a spec into named settings, which are the same before and after it is stored."""
    spec = copy.deepcopy(to_json(with_defaults(from_json(ServiceSpec, spec))))
    for file, reference in used_files(spec):
        del reference[f"{file.kind.title()}ID"]
    container = container_of(spec)
    constraints = [text for text in constraints_of(spec) if not text.startswith(CONSTRAINT_PREFIX)]
    task = spec.pop("TaskTemplate")
    task["Placement"]["Constraints"] = constraints
    for attachment in task.get("Networks", ()):
        if network := cluster.networks.get(attachment["Target"]):
            attachment["Target"] = network["ID"]
    settings = {_LABEL + key: value for key, value in spec.pop("Labels").items()}
    for entry in container.pop("Env", ()):
        settings[f"variable {entry.partition('=')[0]}"] = entry
    for key, value in (spec | task | container).items():
        if key not in {"ContainerSpec", "ForceUpdate"}:
            settings[_COMPOSE_NAMES.get(key) or snake_case(key)] = value
    return settings
