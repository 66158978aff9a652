"""Handles services that may be meant to exit, because their file has no ``restart``.

Compose never restarts such a container. Here it is restarted after a failure, which includes the
failure of its node, but not after the exit status 0.
"""

from __future__ import annotations

from swarm.api.docker.swarmkit import specs_pb2
from swarm.api.docker.swarmkit.specs_pb2 import ServiceSpec
from swarm.settings.compose import MAY_FINISH
from swarmctl.deploy.lifecycle import has_restart_policy
from swarmctl.deploy.model import ClusterState, Project, StackService
from swarmctl.deploy.specs import is_global, is_job, labels_of


def adapt_restarts(project: Project, service: StackService, cluster: ClusterState) -> None:
    """Decide what the exit status 0 means for a service."""
    spec = service.spec
    if is_job(spec):
        return
    if not has_restart_policy(project.services[service.key]):
        service.notes.append(
            "has no restart: always restarted after a failure, but not after exit 0"
        )
    stays_down = spec.task.restart.condition != specs_pb2.RESTART_CONDITION_ANY
    if stays_down and not spec.endpoint.ports and not _is_guarded_server(spec, cluster):
        labels_of(spec)[MAY_FINISH] = "true"


def _is_guarded_server(spec: ServiceSpec, cluster: ClusterState) -> bool:
    """Return whether a service is running, and a failed update would keep some of it running."""
    rolls_back = spec.update.failure_action == specs_pb2.UPDATE_FAILURE_ACTION_ROLLBACK
    has_others = is_global(spec) or spec.replicated.replicas > 1
    return bool(cluster.running_on(spec.annotations.name)) and (rolls_back or has_others)
