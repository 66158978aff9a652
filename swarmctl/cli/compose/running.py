"""Stops, starts and restarts the services of a locked project."""

from __future__ import annotations

import contextlib
from collections.abc import Collection
from graphlib import TopologicalSorter
from secrets import token_hex
from typing import Final

import click

from swarm.api.docker.swarmkit.specs_pb2 import ServiceSpec
from swarm.api.overswarm.v1 import projects_pb2 as pb
from swarm.contract import SCHEDULER_LABEL
from swarm.docker.convert import to_json
from swarm.errors import NotFoundError, PreconditionError
from swarm.reports.rollout import RolloutKind, RolloutPhase, RolloutReport, SlotPhase
from swarmctl.cli.compose.deployed import DeployedProject
from swarmctl.cli.deploy.rollout import Rollout
from swarmctl.cli.deploy.state import read_state
from swarmctl.cli.deploy.stopping import Stopper
from swarmctl.cli.printing.output import print_warning
from swarmctl.deploy.dependencies import dependencies_among
from swarmctl.deploy.model import StackService
from swarmctl.deploy.plan import Action, Start, Step, first_start, has_succeeded
from swarmctl.deploy.specs import is_job, runs_once
from swarmctl.text import listed, printable

_UNFINISHED: Final = ("updating", "paused")


def stop_services(project: DeployedProject, names: Collection[str], timeout: float) -> None:
    """Stop services, and wait for their tasks. Raises PreconditionError if one may still run."""
    _refuse_external(project, names)
    for name in sorted(names):
        status = project.services[name].get("UpdateStatus", {})
        if status.get("State") in _UNFINISHED:
            print_warning(f"{name} has an unfinished update: a start completes it in all replicas")

    def order(service_id: str) -> None:
        project.lock.check()
        with contextlib.suppress(NotFoundError):
            project.client.projects.StopService(pb.StopServiceRequest(service_id=service_id))

    ids = {name: [project.services[name]["ID"]] for name in names}
    if problems := Stopper(project.client, ids, project.graph, order, "stopped").run(timeout):
        raise PreconditionError("\n".join([f"{project.name} has not stopped:", *problems]))


def start_services(
    project: DeployedProject, names: Collection[str], timeout: float, *, restarts: bool
) -> None:
    """Start or restart services in the order of their dependencies, and wait until they run."""
    _refuse_external(project, names)
    requester = _Requester(project)
    cluster = requester.cluster
    steps: dict[str, Step] = {}
    for name in sorted(cluster.rollouts.keys() & names):
        deployed = cluster.services[name]
        report = cluster.rollouts[name]
        step = Step(StackService(name, deployed.spec, {}), Action.START)
        step.start = first_start(deployed.spec)
        if runs_once(deployed.spec) and _has_ended(report):
            requester.submit(step)
            outcome = "finished" if has_succeeded(report) else "has failed"
            advice = f"to repeat it, use 'swarm compose run {project.short_name(name)}'"
            click.echo(printable(f"{name}: {outcome}, and does not run again; {advice}"), err=True)
            continue
        if restarts and not (deployed.stopped or is_job(deployed.spec)):
            _refuse_update(report)
            step.action = Action.RESTART
            step.start = Start.CAUTIOUS
        steps[name] = step
    graph = {name: dependencies_among(project.graph, name, steps) for name in steps}
    for name, step in steps.items():
        step.service.dependencies = graph[name]
    ordered = [steps[name] for name in TopologicalSorter(graph).static_order()]
    Rollout(
        api=project.api,
        submitter=requester,
        steps=ordered,
        timeout_option="--wait-timeout",
        keeps_specs=True,
    ).run(timeout)


class _Requester:
    """Asks the managers to start or restart the services of a rollout."""

    def __init__(self, project: DeployedProject) -> None:
        self._project = project
        self._request_id = token_hex(12)
        self.cluster = read_state(project.api, project.client, project.name)

    def submit(self, step: Step) -> bool:
        self._project.lock.check()
        projects = self._project.client.projects
        service_id = self.cluster.services[step.service.name].id
        if step.action is Action.START:
            projects.StartService(pb.StartServiceRequest(service_id=service_id))
        else:
            request_id = self._request_id + service_id
            request = pb.RestartServiceRequest(service_id=service_id, request_id=request_id)
            projects.RestartService(request)
        return True

    def leaves_alone(self, _step: Step, /) -> bool:
        return False

    def is_stored(self, step: Step, stored: ServiceSpec) -> bool:
        return to_json(stored) == to_json(step.service.spec)


def _has_ended(job: RolloutReport) -> bool:
    if has_succeeded(job) or job.phase is RolloutPhase.FAILED:
        return True
    ended = {SlotPhase.COMPLETED, SlotPhase.GIVEN_UP}
    return job.has_given_up and all(slot.phase in ended for slot in job.slots)


def _refuse_update(report: RolloutReport) -> None:
    """Refuse before anything is restarted what the managers would refuse halfway."""
    is_unfinished = report.phase in {RolloutPhase.UPDATING, RolloutPhase.PAUSED}
    if is_unfinished and report.kind in {RolloutKind.UPDATE, RolloutKind.ROLLBACK}:
        raise PreconditionError(
            f"nothing was restarted, because the {report.kind.name.lower()} of {report.name} is"
            " unfinished: complete it with 'swarm compose up', or run 'swarm compose rollback'"
        )


def _refuse_external(project: DeployedProject, names: Collection[str]) -> None:
    external = [
        name for name in names if SCHEDULER_LABEL in project.services[name]["Spec"]["Labels"]
    ]
    if external:
        raise PreconditionError(
            f"an external scheduler decides when the tasks of {listed(external)} run: name the"
            " other services"
        )
