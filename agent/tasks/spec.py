"""Derives a task's command, labels, ports and service settings. This module does no I/O.

Source: ``overswarm.v1.Process`` in ``proto/overswarm/v1/scheduler.proto``, swarmkit ``api/naming``.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from google.protobuf.any_pb2 import Any as Packed
from google.protobuf.message import DecodeError

from agent.networks import ServiceConfig
from agent.networks.attachment import names_of_task
from agent.runtime import messages
from agent.runtime.spec import ContainerSpec
from swarm import specs
from swarm.api import codec
from swarm.api.docker.swarmkit import types_pb2
from swarm.api.overswarm.v1 import scheduler_pb2
from swarm.contract import PROCESS_KIND, TASK_LABEL
from swarm.docker.task_templates import task_name
from swarm.errors import InvalidArgumentError, UnimplementedError
from swarm.model import NetworkAttachment, PortConfig, PublishMode, Task
from swarm.settings import addressing, balancing
from swarm.settings.interfaces import may_route
from swarm.util.ip import IPNetwork, parse_interface

MAX_PAYLOAD: Final = 512 * 1024
"""Maximum size of a command task's payload, in bytes."""

DIGEST_LENGTH: Final = 4
"""Number of hex digits in a :func:`spec_digest`.

Other nodes see it, so it must be too short to confirm a guess at a password in the environment.
"""

NODE_LABEL: Final = "com.docker.swarm.node.id"
SERVICE_LABEL: Final = "com.docker.swarm.service.id"


def workload_id(task_id: str) -> str:
    """Return the id of a task's container, which is the same after a restart of the agent."""
    return hashlib.sha256(f"task {task_id}".encode()).hexdigest()


def spec_digest(task: Task) -> str:
    """Return a digest of the settings that can affect whether a task starts and listens."""
    container = specs.container_of(task.spec)
    container.ClearField("labels")
    container.ClearField("pull_options")
    relevant = replace(
        task.spec,
        container=None if task.spec.generic else container.SerializeToString(deterministic=True),
        placement=None,
        restart=None,
        force_update=0,
    )
    return hashlib.sha256(codec.dumps(relevant)).hexdigest()[:DIGEST_LENGTH]


def task_labels(task: Task) -> dict[str, str]:
    """Return the labels that identify a task's container. Docker engines use the same."""
    return {
        NODE_LABEL: task.node_id,
        SERVICE_LABEL: task.service_id,
        "com.docker.swarm.service.name": task.service_annotations.name,
        "com.docker.swarm.task": "",
        "com.docker.swarm.task.name": task_name(task),
        TASK_LABEL: task.id,
    }


def labelled_task(labels: Mapping[str, str]) -> Task:
    """Return a minimal task with the task and service IDs from a container's labels."""
    return Task(id=labels.get(TASK_LABEL, ""), service_id=labels.get(SERVICE_LABEL, ""))


def workload_spec(task: Task, created_at: float) -> ContainerSpec:
    """Return the container for a task of the generic runtime ``process``.

    Raises:
        UnimplementedError: it needs another runtime.
        InvalidArgumentError: its payload is malformed.
    """
    generic = task.spec.generic
    if generic is None:
        raise InvalidArgumentError("the task has neither an image nor a command")
    if generic.kind != PROCESS_KIND:
        raise UnimplementedError(
            f"this node has no runtime {generic.kind!r:.80},"
            f" only the generic runtime {PROCESS_KIND!r}"
        )
    process = _process(generic.payload or b"")
    needs = specs.parse(types_pb2.ResourceRequirements(), task.spec.resources)
    return ContainerSpec(
        id=workload_id(task.id),
        name=task_name(task),
        argv=tuple(process.argv),
        env=messages.environment((*process.env, *resource_variables(task))),
        cwd=process.cwd or "/",
        hostname=process.hostname or task.id,
        labels={**task.service_annotations.labels, **task_labels(task)},
        user=process.user,
        read_only=process.read_only,
        mounts=messages.mounts(process.mounts),
        limits=messages.limits(needs.limits, process.pids_limit),
        created_at=created_at,
    )


def _process(payload: bytes) -> scheduler_pb2.Process:
    if len(payload) > MAX_PAYLOAD:
        raise InvalidArgumentError(f"the payload of a task has more than {MAX_PAYLOAD} bytes")
    packed = Packed()
    process = scheduler_pb2.Process()
    try:
        packed.ParseFromString(payload)
        if not packed.Unpack(process):
            raise InvalidArgumentError(
                f"the payload of the task is {packed.type_url!r:.120}, not an overswarm.v1.Process"
            )
    except DecodeError as error:
        raise InvalidArgumentError("the payload of the task is malformed") from error
    if not process.argv or not process.argv[0]:
        raise InvalidArgumentError("the task has no command")
    return process


def resource_variables(task: Task) -> list[str]:
    """Return environment variables that list a task's generic resources.

    An example is ``DOCKER_RESOURCE_GPU=ID,ID``, which NVIDIA's runtime reads.
    """
    values: dict[str, list[str]] = {}
    for resource in specs.assigned_resources_of(task):
        assigned = resource.named_resource_spec or resource.discrete_resource_spec
        if assigned is not None:
            values.setdefault(assigned.kind.upper(), []).append(str(assigned.value))
    return [f"DOCKER_RESOURCE_{kind}={','.join(items)}" for kind, items in values.items()]


def published_ports(task: Task, mode: PublishMode) -> tuple[str, ...]:
    """Return a task's ports in one publish mode, as ``[PREFIXES:]PUBLISHED:TARGET/PROTOCOL``."""
    ports = []
    for port, prefixes in _ports(task):
        if port.publish_mode is not mode:
            continue
        text = f"{port.published_port}:{port.target_port}/{port.protocol.name.lower()}"
        if prefixes:
            addresses = ",".join(map(str, prefixes))
            text = f"{addresses}:{text}"
        ports.append(text)
    return tuple(ports)


def target_ports(task: Task) -> set[tuple[str, int]]:
    """Return the targets of a task's published ports, as (protocol, number)."""
    return {(port.protocol.name.lower(), port.target_port) for port, _ in _ports(task)}


def has_restricted_host_port(task: Task) -> bool:
    """Return whether a task publishes a host-mode port on only some of the host's addresses.

    The agent must publish such a port itself, because engines cannot.
    """
    return any(
        port.publish_mode is PublishMode.HOST and prefixes for port, prefixes in _ports(task)
    )


def _ports(task: Task) -> list[tuple[PortConfig, tuple[IPNetwork, ...]]]:
    """Return a task's ports, each with the address prefixes that it is published on.

    Invalid labels raise InvalidArgumentError, so that no port is opened by mistake.
    """
    if task.endpoint is None or not task.endpoint.ports:
        return []
    settings = addressing.parse(task.service_annotations.labels)
    in_spec = set((task.endpoint.spec or task.endpoint).ports)
    ports = []
    for port in task.endpoint.ports:
        # A port that the managers have chosen appears in the spec without a number.
        requested = port if port in in_spec else replace(port, published_port=0)
        ports.append((port, settings.prefixes(requested)))
    return ports


def service_config(task: Task, assigned: NetworkAttachment) -> ServiceConfig:
    """Return the settings of a task's service on one of its networks."""
    network = assigned.network
    virtual_ips = () if task.endpoint is None else task.endpoint.virtual_ips
    options = balancing_options(task)
    return replace(
        names_of_task(task, assigned),
        virtual_ips=tuple(
            str(parse_interface(vip.addr).ip)
            for vip in virtual_ips
            if vip.network_id == network.id and vip.addr
        ),
        ports=published_ports(task, PublishMode.INGRESS) if network.spec.ingress else (),
        weight=options.weight,
        sticky=options.sticky,
        prefer_local=options.prefer_local,
        may_route=may_route(task.spec, task.service_annotations.labels),
    )


def balancing_options(task: Task) -> balancing.Balancing:
    """Return the load balancing options in the labels of a task and its service."""
    return balancing.parse_lenient(task.service_annotations.labels, task.annotations.labels)
