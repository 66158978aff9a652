"""Reads the specs and tasks of services, whether they are deployed or only planned."""

from __future__ import annotations

from collections.abc import MutableMapping, Sequence

from swarm.api.docker.swarmkit.specs_pb2 import Mount, ServiceSpec
from swarm.api.overswarm.v1.scheduler_pb2 import Process
from swarm.contract import PROCESS_KIND, SCHEDULE_LABEL
from swarm.model import Node
from swarm.scheduler.constraints import satisfies
from swarm.settings.policy import STACK_LABEL


def labels_of(spec: ServiceSpec) -> MutableMapping[str, str]:
    """Return a service's labels. Reading a missing key with ``[]`` would add it."""
    return spec.annotations.labels


def stack_of(spec: ServiceSpec) -> str:
    """Return the stack to which a service belongs, or an empty string."""
    return labels_of(spec).get(STACK_LABEL, "")


def mounts_of(spec: ServiceSpec) -> Sequence[Mount]:
    """Return the mounts of a service. A deployed one may have no image."""
    if spec.task.generic.kind != PROCESS_KIND:
        return spec.task.container.mounts
    process = Process()
    spec.task.generic.payload.Unpack(process)
    return process.mounts


def mode_of(spec: ServiceSpec) -> str:
    """Return ``replicated``, ``global``, ``replicated-job`` or ``global-job``."""
    return (spec.WhichOneof("mode") or "replicated").replace("_", "-")


def is_global(spec: ServiceSpec) -> bool:
    return mode_of(spec).startswith("global")


def is_job(spec: ServiceSpec) -> bool:
    return mode_of(spec).endswith("job")


def runs_once(spec: ServiceSpec) -> bool:
    """Return whether a service is a job that deployments run, rather than a schedule."""
    return is_job(spec) and SCHEDULE_LABEL not in labels_of(spec)


def may_run_on(spec: ServiceSpec, node: Node) -> bool:
    """Return whether a node meets a service's constraints."""
    return satisfies(spec.task.placement.SerializeToString(), node)


def copy_of(spec: ServiceSpec) -> ServiceSpec:
    copy = ServiceSpec()
    copy.CopyFrom(spec)
    return copy
