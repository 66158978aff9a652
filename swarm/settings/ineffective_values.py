"""Finds the values of a task's spec that a node would ignore. Managers refuse them in new input."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from swarm.api.docker.swarmkit import specs_pb2, types_pb2
from swarm.model import TaskSpec
from swarm.specs import container_of, parse


def value_errors(task: TaskSpec) -> Iterator[str]:
    """Yield an error for each such value. Another value gives another text."""
    restart = parse(specs_pb2.RestartPolicy(), task.restart)
    resources = parse(types_pb2.ResourceRequirements(), task.resources)
    reserved = resources.reservations
    counts = (item.discrete_resource_spec.value for item in reserved.generic)
    for name, value in (
        ("restart-delay", restart.delay.ToNanoseconds()),
        ("restart-window", restart.window.ToNanoseconds()),
        ("reserve-cpu", reserved.nano_cpus),
        ("reserve-memory", reserved.memory_bytes),
        *(("generic-resource", count) for count in counts),
    ):
        if value < 0:
            yield f"TaskSpec: {name} cannot be negative, but is {value}"
    has_swap = resources.HasField("swap_bytes")
    swap = f"--memory-swap {resources.swap_bytes.value}"
    if task.generic is not None:
        if has_swap:
            yield f"{swap} applies only to services that were created with --image"
        if resources.HasField("memory_swappiness"):
            swappiness = f"--memory-swappiness {resources.memory_swappiness.value}"
            yield f"{swappiness} applies only to services that were created with --image"
    elif has_swap and not resources.limits.memory_bytes:
        yield f"{swap} would have no effect: add --limit-memory"
    container = container_of(task)
    for kind, references in (("secret", container.secrets), ("config", container.configs)):
        for target, count in Counter(reference.file.name for reference in references).items():
            if target and count > 1:
                yield f"{count} {kind}s have the conflicting target {target[:80]!r}: change one"
