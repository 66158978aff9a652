"""Validation of service and task specs. Nothing here reads the store.

These checks also apply to stored specs. Those that only concern new input are in
:mod:`manager.cluster.new_settings`.

Source: SwarmKit ``manager/controlapi/service.go``. Overswarm adds the size limits.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from manager.cluster.annotations import check_labels, check_name
from manager.cluster.devices import check_devices
from manager.cluster.runtime_spec import check_generic
from manager.cluster.service_addressing import check_addressing
from manager.cluster.service_container import check_container
from swarm import specs
from swarm.errors import InvalidArgumentError, UnimplementedError
from swarm.model import (
    EndpointResolutionMode,
    EndpointSpec,
    NetworkAttachmentConfig,
    PublishMode,
    Resources,
    ServiceSpec,
)
from swarm.scheduler.constraints import check_constraints, check_preferences
from swarm.settings.labels import Place, check_values, mode_errors
from swarm.util.port_ranges import MAX_LISTED_PORTS, MAX_PORTS

MAX_SPEC: Final = 256 * 1024
"""Maximum size of a service or task spec, in bytes. Every task carries a copy to its node."""
MAX_REPLICAS: Final = 1_000_000
MAX_NETWORKS: Final = 64
"""Maximum number of networks of one task."""
MAX_ADDRESSES: Final = 16
MAX_ALIASES: Final = 256
"""Maximum number of aliases, and of driver options, in one network attachment."""
MAX_DURATION: Final = 2**63 - 1
"""The longest duration that Docker's clients can represent, in nanoseconds."""
MIN_NANO_CPUS: Final = 1_000_000
MIN_MEMORY: Final = 4 * 1024 * 1024
MAX_TEXT: Final = 256
"""Longest alias, network name or driver option, in characters."""


def check_service_spec(spec: ServiceSpec) -> None:
    """Check the spec of a new service."""
    check_docker_settings(spec)
    check_own_settings(spec)


def check_docker_settings(spec: ServiceSpec) -> None:
    """Validate a service spec, except for its ``overswarm.*`` labels."""
    check_name(spec.annotations.name)
    check_labels(spec.annotations.labels)
    _check_task(spec)
    if spec.task.attachment is not None:
        raise UnimplementedError("RuntimeSpec: unimplemented runtime in service spec")
    if spec.task.container is None and spec.task.generic is None:
        raise InvalidArgumentError("TaskSpec: missing runtime")
    if spec.task.networks and spec.networks:
        raise InvalidArgumentError("ServiceSpec: networks are given both here and in the task spec")
    check_networks(spec.networks)
    _check_mode(spec)
    _check_update(specs.update_config_of(spec))
    _check_update(specs.update_config_of(spec, rollback=True))
    if spec.endpoint is not None:
        _check_endpoint(spec.endpoint)


def check_own_settings(spec: ServiceSpec) -> None:
    """Validate a service's ``overswarm.*`` labels, alone and against the rest of its spec."""
    check_values(spec.annotations.labels, Place.SERVICE)
    check_addressing(spec)
    check_devices(spec)
    for error in mode_errors(spec.annotations.labels, mode_of(spec)):
        raise InvalidArgumentError(error)


def _check_task(service: ServiceSpec) -> None:
    spec = service.task
    _check_limits(specs.resources_of(spec).limits, has_image=spec.container is not None)
    policy = specs.restart_policy_of(spec)
    for name, duration in (("delay", policy.delay), ("window", policy.window)):
        _check_duration(f"restart-{name}", duration)
    check_constraints(spec.placement)
    check_preferences(spec.placement)
    if spec.container is not None:
        check_container(spec, service.annotations)
    if spec.generic is not None:
        check_generic(spec.generic)
    check_networks(spec.networks)


def _check_limits(resources: Resources, *, has_image: bool) -> None:
    """Refuse resource limits that are too small for nodes to apply.

    A small CPU limit is allowed for a service without an image, because nodes round it up.
    """
    if has_image and resources.nano_cpus != 0 and resources.nano_cpus < MIN_NANO_CPUS:
        raise InvalidArgumentError(
            f"invalid cpu value {resources.nano_cpus / 1e9:g}: Must be at least 0.001"
        )
    if resources.memory_bytes != 0 and resources.memory_bytes < MIN_MEMORY:
        raise InvalidArgumentError(
            f"invalid memory value {resources.memory_bytes}: Must be at least 4MiB"
        )


def _check_update(config: specs.UpdateConfig) -> None:
    _check_duration("update-delay", config.delay)
    _check_duration("update-monitor", config.monitor)
    if not 0 <= config.max_failure_ratio <= 1:
        raise InvalidArgumentError(
            "TaskSpec: update-maxfailureratio cannot be less than 0 or bigger than 1"
        )


def _check_duration(name: str, nanoseconds: int) -> None:
    if nanoseconds < 0:
        raise InvalidArgumentError(f"TaskSpec: {name} cannot be negative")
    if nanoseconds > MAX_DURATION:
        raise InvalidArgumentError(f"TaskSpec: {name} cannot be longer than 292 years")


def check_networks(configs: Sequence[NetworkAttachmentConfig]) -> None:
    """Validate the network attachments in a service or task spec."""
    if len(configs) > MAX_NETWORKS:
        raise InvalidArgumentError(f"a task may have at most {MAX_NETWORKS} networks")
    seen = set()
    for config in configs:
        if not config.target:
            raise InvalidArgumentError("a network attachment must specify a network")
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
    """Return the networks of a service's tasks, falling back to the deprecated top-level field."""
    return spec.task.networks or spec.networks


def mode_of(spec: ServiceSpec) -> str:
    """Return the name of a service's mode, such as ``replicated``, or an empty string."""
    for name in ("replicated", "global_", "replicated_job", "global_job"):
        if getattr(spec, name) is not None:
            return name.rstrip("_")
    return ""


def is_job(spec: ServiceSpec) -> bool:
    """Return whether a service is a job, whose tasks run to completion."""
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
            raise InvalidArgumentError("Jobs may not have an update config")


def _check_endpoint(spec: EndpointSpec) -> None:
    if len(spec.ports) > MAX_PORTS:
        raise InvalidArgumentError(f"EndpointSpec: at most {MAX_PORTS} ports may be published")
    if sum(port.publish_mode is PublishMode.HOST for port in spec.ports) > MAX_LISTED_PORTS:
        raise InvalidArgumentError(
            f"EndpointSpec: at most {MAX_LISTED_PORTS} ports may be published in host mode; use"
            " the routing mesh, or the network 'host' without published ports"
        )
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
