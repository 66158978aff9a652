"""Handlers for the Engine API's ``/services`` and ``/tasks`` routes."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterable, Sequence
from typing import Final, TypeAlias

from google.protobuf.json_format import MessageToDict

from swarm.api.docker.swarmkit import control_pb2, objects_pb2, specs_pb2, types_pb2
from swarm.api.overswarm.v1 import rollouts_pb2
from swarm.contract import PROCESS_KIND
from swarm.docker.convert import Json, fields, to_json, to_text
from swarm.docker.defaults import with_defaults
from swarm.docker.jobs import job_size
from swarm.identity.ids import ID_LENGTH
from swarm.images.reference import CONSTRAINT_PREFIX
from swarm.settings.policy import STACK_LABEL
from swarmctl.engineapi.errors import RefusedError, not_found
from swarmctl.engineapi.handlers.networks import resolve_targets
from swarmctl.engineapi.request import Call, labels_of, read_spec
from swarmctl.engineapi.specs.checks import add_stack_problems, rule_warnings, traefik_warnings
from swarmctl.engineapi.specs.kept_labels import (
    keep_protection,
    keep_restrictions,
    kept_by_rollback,
)
from swarmctl.engineapi.specs.names import random_name, unused_name
from swarmctl.engineapi.specs.releases import release_numbers
from swarmctl.engineapi.specs.rollbacks import rollback_warnings
from swarmctl.engineapi.specs.service_specs import drop_default_update, restore_unchanged
from swarmctl.engineapi.specs.sticky import is_deployment, protect_data
from swarmctl.engineapi.transport.responses import Response, answer, answer_list
from swarmctl.engineapi.upstream.catalog import MAX_VALUES
from swarmctl.warnings.access_warnings import access_warnings
from swarmctl.warnings.dropped_labels import resume_warnings, unstick_warnings
from swarmctl.warnings.spec_warnings import mode_warnings

_Status: TypeAlias = control_pb2.ListServiceStatusesResponse.ServiceStatus

_RUNTIMES: Final = ("container", PROCESS_KIND)
_RUNNING, _COMPLETE = types_pb2.TASK_STATE_RUNNING, types_pb2.TASK_STATE_COMPLETE


async def list_(call: Call) -> Response:
    filters = call.filters(("name", "id", "label", "mode", "runtime"))
    services = await call.daemon.services.list(
        name_prefixes=filters.get("name", ()),
        id_prefixes=filters.get("id", ()),
        labels=labels_of(filters.get("label", ())),
        runtimes=filters.get("runtime", _RUNTIMES),
    )
    if modes := filters.get("mode"):
        services = [service for service in services if _mode(service) in modes]
    texts: Iterable[str] = map(to_text, services)
    if call.flag("status"):
        statuses = await _statuses(call, [service.id for service in services])
        texts = (
            f'{text[:-1]},"ServiceStatus":{json.dumps(_status(statuses[service.id]))}}}'
            for text, service in zip(texts, services, strict=True)
        )
    return answer_list(texts)


async def _statuses(call: Call, ids: Sequence[str]) -> dict[str, _Status]:
    statuses = {}
    for start in range(0, len(ids), MAX_VALUES):
        request = control_pb2.ListServiceStatusesRequest(services=ids[start : start + MAX_VALUES])
        counted = await call.daemon.control.ListServiceStatuses(request)
        statuses.update({status.service_id: status for status in counted.statuses})
    return statuses


async def inspect(call: Call) -> Response:
    service = await call.daemon.services.find(call.name)
    if call.flag("insertDefaults"):
        service.spec.CopyFrom(with_defaults(service.spec))
    return answer(to_json(service))


async def rollout(call: Call) -> Response:
    """Return a service's rollout report, in protobuf's JSON form. Docker lacks this route."""
    service = await call.daemon.services.find(call.name)
    request = rollouts_pb2.ListRolloutsRequest(service_ids=[service.id])
    reports = (await call.daemon.rollouts.ListRollouts(request)).reports
    if not reports:
        raise not_found("service", call.name)
    return answer(MessageToDict(reports[0], always_print_fields_with_no_presence=True))


def _drop_architecture_constraint(spec: specs_pb2.ServiceSpec) -> None:
    """Remove the constraint that would keep a service from changing its image's architecture.

    Stored data: services got it with a swarm image while a manager was from before 0.5.
    """
    constraints = spec.task.placement.constraints
    for constraint in list(constraints):
        if constraint.startswith(CONSTRAINT_PREFIX):
            constraints.remove(constraint)


async def create(call: Call) -> Response:
    spec, warnings = read_spec(specs_pb2.ServiceSpec, await call.body())
    drop_default_update(spec)
    if not spec.annotations.name:
        stem = random_name()
        similar = await call.daemon.services.list(name_prefixes=[stem])
        spec.annotations.name = unused_name(
            stem, {service.spec.annotations.name for service in similar}
        )
    await resolve_targets(call, spec.task.networks)
    warnings += keep_restrictions(call, spec)
    warnings += mode_warnings(spec) + await rule_warnings(call, spec)
    warnings += await protect_data(call, spec)
    warnings += await traefik_warnings(call, spec)
    _set_registry_auth(call, spec)
    request = control_pb2.CreateServiceRequest(spec=spec)
    created = await call.daemon.control.CreateService(request)
    response: Json = {"ID": created.service.id}
    if warnings:
        response["Warnings"] = warnings
    return answer(response, status=201)


async def update(call: Call) -> Response:
    service = await call.daemon.services.find(call.name)
    body = await call.body()
    spec, warnings = read_spec(specs_pb2.ServiceSpec, body)
    # For a service that runs a host command, the API shows its program as the image.
    current = to_json(service.spec.task).get("ContainerSpec", {}).get("Image", "")
    if spec.task.container.image == f"{current}:latest":  # The docker command adds this tag.
        spec.task.container.image = current
    _drop_architecture_constraint(spec)
    if not restore_unchanged(spec, service.spec):  # gRPC clients may have stored names of networks
        await resolve_targets(call, spec.task.networks)
        if not restore_unchanged(spec, service.spec) and spec.task.HasField("container"):
            _refuse_image(service.spec.task)
    drop_default_update(spec)
    if spec.HasField("replicated_job") and job_size(service.spec) == (0, 0):
        # "service scale" sets only the completions, and no docker command changes the concurrency.
        job = spec.replicated_job
        job.max_concurrent = job.max_concurrent or job.total_completions
    if "labels" not in fields(body) and call.query.get("rollback") != "previous":
        warnings += await keep_protection(call, spec, service.spec)
    warnings += keep_restrictions(call, spec, service.spec)
    warnings += mode_warnings(spec) + await rule_warnings(call, spec)
    warnings += await protect_data(call, spec, service.spec)
    warnings += await traefik_warnings(call, spec, service.spec)
    if is_deployment(call, spec):
        warnings += resume_warnings(service.spec, spec)
    if not _set_registry_auth(call, spec):
        _copy_registry_auth(call, service, spec)
    rollback = call.query.get("rollback", "")
    if rollback not in {"", "none", "previous"}:
        raise RefusedError(400, f"unrecognized rollback option {rollback}")
    request = control_pb2.UpdateServiceRequest(
        service_id=service.id,
        service_version=types_pb2.Version(index=call.object_version()),
        spec=spec,
        rollback=(
            control_pb2.UpdateServiceRequest.PREVIOUS
            if rollback == "previous"
            else control_pb2.UpdateServiceRequest.NONE
        ),
        keeps_previous=call.flag("keepsPrevious"),
    )
    updated = (await call.daemon.control.UpdateService(request)).service
    if updated.stopped and not call.flag("willStart"):
        stack = shlex.quote(updated.spec.annotations.labels.get(STACK_LABEL, "STACK"))
        warnings.append(
            f"service {updated.spec.annotations.name} stays stopped: the change takes effect after"
            f" 'swarm compose -p {stack} start'"
        )
    warnings += unstick_warnings(service.spec, updated.spec)
    warnings += access_warnings(service.spec, updated.spec)
    if rollback == "previous":
        warnings += kept_by_rollback(service, updated) or rollback_warnings(call, service, updated)
    return answer({"Warnings": warnings or None})


async def remove(call: Call) -> Response:
    service = await call.daemon.services.find(call.name)
    request = control_pb2.RemoveServiceRequest(service_id=service.id)
    await call.daemon.control.RemoveService(request)
    return answer()


# Tasks


async def list_tasks(call: Call) -> Response:
    filters = call.filters(
        ("name", "id", "label", "service", "node", "desired-state", "_up-to-date", "runtime")
    )
    states = _states(filters.get("desired-state", ()))
    wanted = control_pb2.ListTasksRequest.Filters(
        name_prefixes=filters.get("name", ()),
        id_prefixes=filters.get("id", ()),
        labels=labels_of(filters.get("label", ())),
        desired_states=[_RUNNING if state == _COMPLETE else state for state in states],
        up_to_date="_up-to-date" in filters,
        runtimes=filters.get("runtime", _RUNTIMES),
        as_docker=True,
    )
    tasks = await _tasks_of(call, filters.get("service", []), filters.get("node", []), wanted)
    await add_stack_problems(call, filters.get("label", ()), tasks)
    shown = [
        task for task in map(_as_on_docker, tasks) if not states or task.desired_state in states
    ]
    texts: Iterable[str] = map(to_text, shown)
    if project := call.query.get("releasesOf"):  # Docker lacks this parameter.
        numbers = await release_numbers(call, project, shown)
        texts = (
            f'{text[:-1]},"Release":{json.dumps(number)}}}'
            for text, number in zip(texts, numbers, strict=True)
        )
    return answer_list(texts)


async def inspect_task(call: Call) -> Response:
    task = await call.daemon.tasks.find(call.name)
    listed = await call.daemon.tasks.list(id_prefixes=[task.id], as_docker=True)
    shown = next((other for other in listed if other.id == task.id), task)
    return answer(to_json(_as_on_docker(shown)))


def _as_on_docker(task: objects_pb2.Task) -> objects_pb2.Task:
    """Report a job task's desired state as ``complete``, and an attachment's real container."""
    if task.spec.HasField("attachment"):  # Docker asks for addresses before it names the container.
        reported = task.status.container.container_id
        task.spec.attachment.container_id = reported or task.spec.attachment.container_id
    if task.HasField("job_iteration") and task.desired_state == _RUNNING:
        task.desired_state = _COMPLETE
    return task


async def _tasks_of(
    call: Call, services: list[str], nodes: list[str], filters: control_pb2.ListTasksRequest.Filters
) -> Sequence[objects_pb2.Task]:
    """List the tasks that match ``filters``, of services and nodes given by ID, name or prefix."""

    async def read(service_ids: list[str], node_ids: list[str]) -> control_pb2.ListTasksResponse:
        request = control_pb2.ListTasksRequest(filters=filters)
        request.filters.service_ids.extend(service_ids)
        request.filters.node_ids.extend(node_ids)
        return await call.daemon.control.ListTasks(request)

    lengths = set(map(len, services + nodes))
    if lengths == {ID_LENGTH}:  # Most clients send IDs, which need no lookup.
        response = await read(services, nodes)
        if response.ids_exist:
            return response.tasks
    service_ids = [(await call.daemon.services.find(text)).id for text in services]
    node_ids = [(await call.daemon.nodes.find(text)).id for text in nodes]
    return (await read(service_ids, node_ids)).tasks


def _states(texts: Sequence[str]) -> list[types_pb2.TaskState.ValueType]:
    states = types_pb2.TaskState
    try:
        return [states.Value(f"TASK_STATE_{text.upper()}") for text in texts if text]
    except ValueError as error:
        raise RefusedError(400, f"Invalid desired-state filter: '{texts[0]}'") from error


# Specs


def _set_registry_auth(call: Call, spec: specs_pb2.ServiceSpec) -> bool:
    """Copy the request's registry credentials into a spec, and return whether there were any."""
    encoded = call.exchange.head.header("X-Registry-Auth")
    if encoded and spec.task.HasField("container"):
        spec.task.container.pull_options.registry_auth = encoded
    return bool(encoded)


def _copy_registry_auth(
    call: Call, service: objects_pb2.Service, spec: specs_pb2.ServiceSpec
) -> None:
    """Copy the registry credentials from a service's current or previous spec into ``spec``."""
    source = service.spec
    if call.query.get("registryAuthFrom") == "previous-spec":
        if not service.HasField("previous_spec"):
            raise RefusedError(400, "service does not have a previous spec")
        source = service.previous_spec
    if spec.task.HasField("container") and source.task.container.HasField("pull_options"):
        spec.task.container.pull_options.CopyFrom(source.task.container.pull_options)


def _refuse_image(current: specs_pb2.TaskSpec) -> None:
    """Refuse to give a container image to a service that runs a host command.

    Docker clients see such a service's command in the image field.
    """
    if current.generic.kind == PROCESS_KIND:
        raise RefusedError(
            501,
            "this service runs a host command, not an image:"
            " change the command with 'swarm service update'",
        )


def _mode(service: objects_pb2.Service) -> str:
    return (service.spec.WhichOneof("mode") or "").replace("_", "-")


def _status(status: _Status) -> Json:
    return {
        "RunningTasks": status.running_tasks,
        "DesiredTasks": status.desired_tasks,
        "CompletedTasks": status.completed_tasks,
    }
