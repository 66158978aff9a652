"""Translates a service's limits and reservations."""

from __future__ import annotations

from typing import Final

from google.protobuf.wrappers_pb2 import Int64Value

from swarm.api.docker.swarmkit.types_pb2 import (
    DiscreteGenericResource,
    GenericResource,
    ResourceRequirements,
    Resources,
)
from swarm.docker.convert import Json
from swarmctl.deploy.model import Report

_DEFAULT_CPU_PERIOD: Final = 100_000
_UNLIMITED: Final = -1


def resources(service: Json, report: Report) -> ResourceRequirements | None:
    """Return what a service's tasks may use. Settings under ``deploy`` take precedence."""
    settings = service.get("deploy", {}).get("resources", {})
    limits = settings.get("limits", {})
    reserved = settings.get("reservations", {})
    quota = service.get("cpu_quota", 0) / service.get("cpu_period", _DEFAULT_CPU_PERIOD)
    memory = _positive(limits.get("memory") or service.get("mem_limit"))
    cpus = limits.get("cpus") or service.get("cpus") or quota
    maximum = Resources(nano_cpus=_nano_cpus(cpus), memory_bytes=memory)
    minimum = Resources(
        nano_cpus=_nano_cpus(reserved.get("cpus", 0)),
        memory_bytes=_positive(reserved.get("memory") or service.get("mem_reservation")),
        generic=map(_generic, reserved.get("generic_resources", ())),
    )
    requirements = ResourceRequirements(
        # Docker's API has the limit for processes among these, and so creates the message for it.
        limits=maximum if maximum.ListFields() or pids_limit(service) else None,
        reservations=minimum if minimum.ListFields() else None,
        swap_bytes=_optional(_swap(int(service.get("memswap_limit", 0)), memory, report)),
        memory_swappiness=_optional(_positive(service.get("mem_swappiness")) or None),
    )
    return requirements if requirements.ListFields() else None


def pids_limit(service: Json) -> int:
    """Return how many processes a task may have; 0 is no limit."""
    limits = service.get("deploy", {}).get("resources", {}).get("limits", {})
    return _positive(limits.get("pids") or service.get("pids_limit"))


def _optional(value: int | None) -> Int64Value | None:
    return None if value is None else Int64Value(value=value)


def _positive(value: int | str | None) -> int:
    return max(int(value or 0), 0)


def _nano_cpus(cpus: float | str) -> int:
    return _positive(round(float(cpus) * 1e9))


def _generic(resource: Json) -> GenericResource:
    discrete = resource.get("discrete_resource_spec", {})
    spec = DiscreteGenericResource(kind=discrete.get("kind"), value=discrete.get("value"))
    return GenericResource(discrete_resource_spec=spec)


def _swap(total: int, memory: int, report: Report) -> int | None:
    """Return the limit for swap alone, given Compose's limit for memory and swap together."""
    if not total:
        return None
    if not memory:
        report.warn("memswap_limit is ignored without a memory limit")
        return None
    if total == _UNLIMITED:
        return _UNLIMITED
    if total < memory:
        report.refuse("memswap_limit includes the memory, so it must be at least the memory limit")
        return None
    return total - memory
