"""Translates a service's limits and reservations."""

from __future__ import annotations

from typing import Final

from swarm.docker.convert import Json
from swarmctl.deploy.model import Report
from swarmctl.deploy.values import present

_DEFAULT_CPU_PERIOD: Final = 100_000
_UNLIMITED: Final = -1


def resources(service: Json, report: Report) -> Json:
    """Return the ``Resources`` of a service's tasks. Settings under ``deploy`` take precedence."""
    settings = service.get("deploy", {}).get("resources", {})
    limits = settings.get("limits", {})
    reserved = settings.get("reservations", {})
    quota = service.get("cpu_quota", 0) / service.get("cpu_period", _DEFAULT_CPU_PERIOD)
    memory = _positive(limits.get("memory") or service.get("mem_limit"))
    return present(
        Limits=present(
            NanoCPUs=_nano_cpus(limits.get("cpus") or service.get("cpus") or quota),
            MemoryBytes=memory,
            Pids=_positive(limits.get("pids") or service.get("pids_limit")),
        ),
        Reservations=present(
            NanoCPUs=_nano_cpus(reserved.get("cpus", 0)),
            MemoryBytes=_positive(reserved.get("memory") or service.get("mem_reservation")),
            GenericResources=list(map(_generic, reserved.get("generic_resources", ()))),
        ),
        SwapBytes=_swap(int(service.get("memswap_limit", 0)), memory, report),
        MemorySwappiness=_positive(service.get("mem_swappiness")),
    )


def _positive(value: int | str | None) -> int | None:
    number = int(value or 0)
    return number if number > 0 else None


def _nano_cpus(cpus: float | str) -> int | None:
    return _positive(round(float(cpus) * 1e9))


def _generic(resource: Json) -> Json:
    discrete = resource.get("discrete_resource_spec", {})
    return {"DiscreteResourceSpec": present(Kind=discrete.get("kind"), Value=discrete.get("value"))}


def _swap(total: int, memory: int | None, report: Report) -> int | None:
    """Return the limit for swap alone, given Compose's limit for memory and swap together."""
    if not total:
        return None
    if memory is None:
        report.warn("memswap_limit is ignored without a memory limit")
        return None
    if total == _UNLIMITED:
        return _UNLIMITED
    if total < memory:
        report.refuse("memswap_limit includes the memory, so it must be at least the memory limit")
        return None
    return total - memory
