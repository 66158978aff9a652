"""Validation of service and task specs. Nothing here reads the store.

Source: SwarmKit ``manager/controlapi/service.go``; the size limits are ours.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from manager.cluster.annotations import check_labels, check_name
from manager.cluster.runtime_spec import check_container, check_generic, check_update
from swarm import balancing
from swarm.errors import InvalidArgumentError, UnimplementedError
from swarm.model import (
    EndpointResolutionMode,
    EndpointSpec,
    NetworkAttachmentConfig,
    PublishMode,
    ServiceSpec,
    TaskSpec,
)
from swarm.scheduler.constraints import check_preferences

MAX_SPEC: Final = 256 * 1024
"""Size of a service or task spec in bytes. Every task sends a copy to its node."""
MAX_PORTS: Final = 1024
"""Published ports of one service. Port ranges are expanded."""
MAX_REPLICAS: Final = 1_000_000
MAX_NETWORKS: Final = 64
"""Networks of one task."""
MAX_ADDRESSES: Final = 16
MAX_ALIASES: Final = 256
"""Aliases, and driver options, of one attachment."""
MAX_TEXT: Final = 256
"""Longest alias, network name or driver option, in characters."""


def check_service_spec(spec: ServiceSpec) -> None:
    """Check the spec of a service."""
    check_name(spec.annotations.name)
    check_labels(spec.annotations.labels)
    balancing.parse(spec.annotations.labels)
    check_task_spec(spec.task)
    if spec.task.attachment is not None:
        raise UnimplementedError("RuntimeSpec: unimplemented runtime in service spec")
    if spec.task.container is None and spec.task.generic is None:
        raise InvalidArgumentError("TaskSpec: missing runtime")
    if spec.task.networks and spec.networks:
        raise InvalidArgumentError("ServiceSpec: networks are given both here and in the task spec")
    check_networks(spec.networks)
    _check_mode(spec)
    for config in filter(None, (spec.update, spec.rollback)):
        check_update(config)
    if spec.endpoint is not None:
        _check_endpoint(spec.endpoint)


def check_task_spec(spec: TaskSpec) -> None:
    """Check what a task runs, and its networks."""
    if spec.container is not None:
        check_container(spec.container)
    if spec.generic is not None:
        check_generic(spec.generic)
    check_preferences(spec.placement)
    check_networks(spec.networks)


def check_networks(configs: Sequence[NetworkAttachmentConfig]) -> None:
    """Check the networks of a service or task."""
    if len(configs) > MAX_NETWORKS:
        raise InvalidArgumentError(f"a task may have at most {MAX_NETWORKS} networks")
    seen = set()
    for config in configs:
        if not config.target:
            raise InvalidArgumentError("a network attachment names no network")
        if config.target in seen:
            raise InvalidArgumentError(f"network {config.target[:MAX_TEXT]} is given twice")
        seen.add(config.target)
        options = config.driver_attachment_opts
        for what, count, limit in (
            ("addresses", len(config.addresses), MAX_ADDRESSES),
            ("aliases", len(config.aliases), MAX_ALIASES),
            ("driver options", len(options), MAX_ALIASES),
        ):
            if count > limit:
                raise InvalidArgumentError(f"at most {limit} {what} may be given")
        for text in (config.target, *config.aliases, *options, *options.values()):
            if len(text) > MAX_TEXT:
                raise InvalidArgumentError(f"{text[:32]!r}... is longer than {MAX_TEXT}")


def service_networks(spec: ServiceSpec) -> tuple[NetworkAttachmentConfig, ...]:
    """Return the networks of a service's tasks; old clients give them in the service spec."""
    return spec.task.networks or spec.networks


def mode_of(spec: ServiceSpec) -> str:
    """Return the name of a service's mode, such as ``replicated``; empty if it has none."""
    for name in ("replicated", "global_", "replicated_job", "global_job"):
        if getattr(spec, name) is not None:
            return name.rstrip("_")
    return ""


def is_job(spec: ServiceSpec) -> bool:
    """Return whether the tasks of a service end by themselves and are not repeated."""
    return mode_of(spec).endswith("_job")


def _check_mode(spec: ServiceSpec) -> None:
    mode = mode_of(spec)
    if not mode:
        raise InvalidArgumentError("Unrecognized service mode")
    if spec.replicated is not None and spec.replicated.replicas > MAX_REPLICAS:
        raise InvalidArgumentError(f"a service may have at most {MAX_REPLICAS} replicas")
    if is_job(spec):
        job = spec.replicated_job
        if job and max(job.total_completions, job.max_concurrent) > MAX_REPLICAS:
            raise InvalidArgumentError(f"a job may have at most {MAX_REPLICAS} tasks")
        if spec.update is not None:
            raise InvalidArgumentError("Service jobs may not have update options")
        if spec.endpoint is not None and spec.endpoint.ports:
            raise InvalidArgumentError("Service jobs may not publish ports")


def _check_endpoint(spec: EndpointSpec) -> None:
    if len(spec.ports) > MAX_PORTS:
        raise InvalidArgumentError(f"EndpointSpec: at most {MAX_PORTS} ports may be published")
    seen = set()
    for port in spec.ports:
        if spec.mode is EndpointResolutionMode.DNSRR and port.publish_mode is PublishMode.INGRESS:
            raise InvalidArgumentError(
                "EndpointSpec: port published with ingress mode can't be used with dnsrr mode"
            )
        if not 1 <= port.target_port <= 65535:
            raise InvalidArgumentError(f"EndpointSpec: invalid target port {port.target_port}")
        if port.published_port > 65535:
            raise InvalidArgumentError(
                f"EndpointSpec: invalid published port {port.published_port}"
            )
        if port.published_port:
            key = (port.protocol, port.published_port)
            if key in seen:
                raise InvalidArgumentError("EndpointSpec: duplicate published ports provided")
            seen.add(key)
