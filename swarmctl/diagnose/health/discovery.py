"""Recognises services that may be waiting for each other to be healthy. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from swarm.features import FEATURES_LABEL, Feature
from swarm.model import Node, TaskReason, TaskState, TaskStatus
from swarm.settings.addressing import FALLBACK
from swarm.settings.policy import STACK_LABEL
from swarm.status_messages import reason_of
from swarm.util.durations import SECOND
from swarmctl.text import listed

SLOW_START: Final = 30 * SECOND
"""Time in nanoseconds after which a starting task may be waiting for its peers."""


def misses_health_check(status: TaskStatus, now: int) -> bool:
    """Return whether a task has failed its health check, or is slow to pass it."""
    if status.state is not TaskState.STARTING:
        return reason_of(status) is TaskReason.UNHEALTHY
    has_process = status.container is not None and bool(status.container.pid)
    has_failed = has_process and bool(status.err)
    is_slow = now - (status.timestamp or now) > SLOW_START
    return status.healthy_at is None and (has_failed or is_slow)


def _lacks_fallback(node: Node) -> bool:
    """Return whether a node ignores the label that lets starting tasks be reached."""
    engine = node.description.engine if node.description else None
    if engine is None:
        return False
    return Feature.FALLBACK not in engine.labels.get(FEATURES_LABEL, "").split(",")


def fallback_command(name: str) -> str:
    return f"swarm service update --label-add {FALLBACK}=true {name}"


def advise_fallback(name: str, labels: Mapping[str, str], nodes: Iterable[Node]) -> str:
    """Return how to let containers reach a service's starting tasks."""
    advice = f"run '{fallback_command(name)}'"
    if STACK_LABEL in labels:
        advice = f"add '{FALLBACK}: \"true\"' to deploy.labels of {name}, and deploy again"
    dockers = [
        node.description.hostname for node in nodes if node.description and _lacks_fallback(node)
    ]
    return f"first migrate {listed(dockers)}; then {advice}" if dockers else advice
