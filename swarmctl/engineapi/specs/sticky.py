"""Keeps deployments and drains from silently separating a service from its data."""

from __future__ import annotations

from swarm.api import codec
from swarm.api.docker.swarmkit import specs_pb2, types_pb2
from swarm.contract import STICKY_LABEL
from swarm.model import Node, ServiceSpec
from swarm.reports.writers import sticky_warnings
from swarm.settings.label_values import is_on
from swarm.settings.local_data import is_data, is_labelled_sticky, is_per_task, is_sticky, risk_of
from swarm.settings.policy import STACK_LABEL
from swarm.specs import mounts_of
from swarmctl.engineapi.request import Call


async def protect_data(
    call: Call, spec: specs_pb2.ServiceSpec, current: specs_pb2.ServiceSpec | None = None
) -> list[str]:
    """Keep a service sticky even if its stack file omits the label, and return any warnings."""
    name = spec.annotations.name
    labels = spec.annotations.labels
    warnings = []
    is_unprotected = not is_sticky(codec.decode(ServiceSpec, spec))
    if STICKY_LABEL not in labels and await _was_sticky(call, spec, current):
        if is_deployment(call, spec) and (current is not None or is_unprotected):
            labels[STICKY_LABEL] = current.annotations.labels[STICKY_LABEL] if current else "true"
        if is_unprotected and STICKY_LABEL in labels:
            warnings.append(
                f"service {name} stays sticky, although its stack file does not say so: add"
                f' {STICKY_LABEL}: "true" to its deploy.labels, or "false" to let it leave its data'
            )
        elif is_unprotected and current is None:
            warnings.append(
                f"service {name} was sticky before it was removed: without --sticky, its tasks can"
                " start on nodes without their data"
            )
    if is_on(labels, STICKY_LABEL):
        warnings += sticky_warnings(codec.decode(ServiceSpec, spec))
    return warnings


def is_deployment(call: Call, spec: specs_pb2.ServiceSpec) -> bool:
    """Return whether a request comes from ``stack deploy`` rather than ``service update``.

    Only ``service update`` sends ``registryAuthFrom``. Requests from other programs never count as
    deployments, because the labels that they send must be stored as they are.
    """
    is_edit = "registryAuthFrom" in call.query or call.query.get("rollback") == "previous"
    return call.from_docker_command and STACK_LABEL in spec.annotations.labels and not is_edit


async def _was_sticky(
    call: Call, spec: specs_pb2.ServiceSpec, current: specs_pb2.ServiceSpec | None
) -> bool:
    if spec.WhichOneof("mode") in {"global", "global_job"}:
        return False
    mounts = mounts_of(codec.decode(ServiceSpec, spec).task)
    data = [mount for mount in mounts if is_data(mount) and not is_per_task(mount.source)]
    if current is not None:
        return bool(data) and is_on(current.annotations.labels, STICKY_LABEL)
    if not any(mount.type == specs_pb2.MOUNT_TYPE_BIND for mount in data):
        return False  # The managers keep a service with its volumes.
    homes = (await call.daemon.cluster()).slot_homes  # Homes outlive 'stack rm'.
    return any(home.service == spec.annotations.name for home in homes)


async def drain_warnings(call: Call, node_id: str) -> list[str]:
    """Return warnings about the services that store data on a node that is being drained.

    The advice works before the drain and after it.
    """
    states = [types_pb2.TASK_STATE_READY, types_pb2.TASK_STATE_RUNNING]
    slots: dict[str, set[int]] = {}
    for task in await call.daemon.tasks.list(node_ids=[node_id], desired_states=states):
        slots.setdefault(task.service_id, set()).add(task.slot)
    nodes = [codec.decode(Node, node) for node in await call.daemon.nodes.list()]
    homes = (await call.daemon.cluster()).slot_homes
    residents = {home.service for home in homes if home.node_id == node_id}
    warnings = []
    for service in await call.daemon.services.with_ids(slots.keys() - {""}):
        spec = codec.decode(ServiceSpec, service.spec)
        name = spec.annotations.name
        if is_labelled_sticky(spec) or name in residents:
            warnings.append(
                f"service {name} is sticky: its tasks on this node stop, and wait"
                " until the node is active again"
            )
        elif risk := risk_of(spec, nodes):
            targets = " ".join(f"{name}.{slot}" for slot in sorted(slots[service.id]))
            warnings.append(
                f"{risk}; to keep it with its data, run 'swarm service update --sticky {name}'"
                f" and then 'swarm service release --force --to {node_id} {targets}'"
            )
    return sorted(warnings)
