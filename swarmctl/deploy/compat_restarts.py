"""Compatibility with 0.5: it gave services without ``restart`` the restart condition ``any``."""

from __future__ import annotations

from swarm.api.docker.swarmkit import specs_pb2
from swarm.api.docker.swarmkit.specs_pb2 import ServiceSpec
from swarmctl.deploy.changes import changed_settings, replaces_tasks
from swarmctl.deploy.model import ClusterState
from swarmctl.deploy.specs import copy_of


def keeps_restarting(spec: ServiceSpec, cluster: ClusterState) -> bool:
    """Return whether a service keeps ``any``, because nothing else would replace its tasks."""
    deployed = cluster.services.get(spec.annotations.name)
    if deployed is None or deployed.spec.task.restart.condition != specs_pb2.RESTART_CONDITION_ANY:
        return False
    unchanged = copy_of(spec)
    unchanged.task.restart.condition = specs_pb2.RESTART_CONDITION_ANY
    changes = changed_settings(unchanged, deployed.spec, cluster)
    return not any(replaces_tasks(change, unchanged, cluster) for change in changes)
