"""Translates health checks, and says how their meaning differs from Compose's."""

from __future__ import annotations

from typing import Final

from swarm.api.docker.swarmkit import specs_pb2
from swarm.api.docker.swarmkit.specs_pb2 import HealthConfig, ServiceSpec
from swarm.docker.convert import Json
from swarm.features import FEATURES_LABEL, Feature
from swarm.model import Node
from swarm.settings.addressing import DISCOVERY, FALLBACK, has_fallback
from swarm.settings.compose import HEALTH, HealthMode, container_names, health_mode
from swarmctl.deploy.model import ClusterState, StackService
from swarmctl.deploy.specs import is_job, labels_of, may_run_on
from swarmctl.deploy.values import nonzero_duration

_DEFAULT_INTERVAL: Final = 30
_DEFAULT_RETRIES: Final = 3


def health_check(check: Json) -> HealthConfig | None:
    """Translate ``healthcheck``. The image's check provides whatever this leaves out."""
    if not any(value != [] for key, value in check.items() if not key.startswith("x-")):
        return None
    if check.get("disable"):
        return HealthConfig(test=["NONE"])
    return HealthConfig(
        test=check.get("test"),
        interval=nonzero_duration(check.get("interval")),
        timeout=nonzero_duration(check.get("timeout")),
        start_period=nonzero_duration(check.get("start_period")),
        start_interval=nonzero_duration(check.get("start_interval")),
        retries=check.get("retries", 0),
    )


def seconds_until_unhealthy(spec: ServiceSpec) -> int:
    """Return how long Compose would wait for a service's health, if its image sets no times."""
    check = spec.task.container.healthcheck
    interval = check.interval.ToSeconds() if check.HasField("interval") else _DEFAULT_INTERVAL
    return check.start_period.ToSeconds() + interval * (check.retries or _DEFAULT_RETRIES)


def set_health_mode(spec: ServiceSpec) -> None:
    """Let new tasks take any time to become healthy, unless a failure is to cause a rollback."""
    if HEALTH not in labels_of(spec):
        rolls_back = spec.update.failure_action == specs_pb2.UPDATE_FAILURE_ACTION_ROLLBACK
        labels_of(spec)[HEALTH] = HealthMode.STRICT if rolls_back else HealthMode.PATIENT


def set_fallback(spec: ServiceSpec) -> None:
    """Let containers reach a service's starting tasks, unless its file says otherwise."""
    labels = labels_of(spec)
    if FALLBACK not in labels and not is_job(spec):
        labels[FALLBACK] = "false" if labels.get(DISCOVERY) == "healthy" else "true"


def describe_health(service: StackService, cluster: ClusterState, *, image_has_check: bool) -> None:
    """Note in the plan what a health check does here, and what Docker's nodes do differently."""
    spec = service.spec
    test = spec.task.container.healthcheck.test
    has_check = test[0] != "NONE" if test else image_has_check
    is_patient = health_mode(labels_of(spec)) is HealthMode.PATIENT
    if has_check and not is_job(spec):
        when = "if it fails after that" if is_patient else "if it fails, even at the start"
        service.notes.append(f"gets traffic once its health check passes, and is replaced {when}")
        if has_fallback(labels_of(spec)):
            service.notes.append(_describe_fallback(cluster))
    dockers = {
        node.id
        for node in cluster.nodes.values()
        if lacks(node, Feature.COMPOSE) and may_run_on(spec, node)
    }
    if service.data_nodes:
        dockers &= service.data_nodes
    differences = [f"lacks the name {name}" for name in container_names(labels_of(spec), 1)]
    if has_check:
        differences.append("has Swarm's health checks")
    if dockers and differences:
        where = f"on {cluster.hostnames(dockers)} (Docker)"
        service.notes.append(f"{' and '.join(differences)} {where}")


def _describe_fallback(cluster: ClusterState) -> str:
    note = "while no task is healthy, other containers reach the starting ones"
    if dockers := {node.id for node in cluster.nodes.values() if lacks(node, Feature.FALLBACK)}:
        note += f", but not on or from {cluster.hostnames(dockers)} (Docker)"
    return note


def lacks(node: Node, feature: Feature) -> bool:
    engine = node.description.engine if node.description else None
    return engine is not None and feature not in engine.labels.get(FEATURES_LABEL, "").split(",")
