"""Has the managers validate every object that a deployment is going to submit."""

from __future__ import annotations

from collections.abc import Iterator
from graphlib import TopologicalSorter

from swarm.api.overswarm.v1.plans_pb2 import CheckPlanRequest, PlannedChange
from swarm.client import Client
from swarm.errors import ExhaustedError
from swarmctl.deploy.changes import as_update
from swarmctl.deploy.files import new_files, set_file_ids
from swarmctl.deploy.model import ClusterState, FileName, Stack
from swarmctl.deploy.plan import Action, Step
from swarmctl.deploy.specs import copy_of


def validate(client: Client, stack: Stack, cluster: ClusterState, steps: list[Step]) -> None:
    """Add to the stack's report what the managers would refuse. This changes nothing."""
    changes = [*_prerequisites(stack, cluster), *_services(cluster, steps)]
    if not changes:
        return
    try:
        stack.report.errors.extend(
            client.plans.CheckPlan(CheckPlanRequest(changes=changes)).refusals
        )
    except ExhaustedError as error:
        stack.report.warn(
            f"the managers cannot validate the plan, so they may refuse a part of it later: {error}"
        )


def _prerequisites(stack: Stack, cluster: ClusterState) -> Iterator[PlannedChange]:
    for name, network in stack.networks.items():
        if name not in cluster.networks:
            yield PlannedChange(network=network)
    for file, spec in new_files(stack, cluster).items():
        change = PlannedChange()
        planned = getattr(change, file.kind)
        planned.CopyFrom(spec)
        planned.data = b"-"  # Only the size of the content matters, and that has been checked.
        yield change


def _services(cluster: ClusterState, steps: list[Step]) -> Iterator[PlannedChange]:
    """Yield the changes of services, in an order in which the deployment can make them."""

    def file_id(file: FileName) -> str:
        return cluster.files[file].id if file in cluster.files else file.name

    by_name = {step.service.name: step for step in steps}
    order: TopologicalSorter[str] = TopologicalSorter()
    for name, step in by_name.items():
        order.add(name, *step.service.dependencies, *step.service.waits_for)
    for name in order.static_order():
        step = by_name[name]
        if step.action in {Action.KEEP, Action.START}:
            continue
        for replaced in sorted(step.service.replaces):
            yield PlannedChange(removed_service=replaced)
        spec = copy_of(step.service.spec)
        set_file_ids(spec, file_id)
        if name in cluster.services:
            spec = as_update(spec, cluster.services[name].spec, cluster)
        yield PlannedChange(service=spec)
