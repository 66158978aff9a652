"""Handles changed settings of volumes that exist. Engines apply settings only to a new volume.

The managers refuse a driver or options that would be ignored. They accept a new mount without
any, which is how an existing volume is usually mounted.
"""

from __future__ import annotations

from typing import Final

from swarm.api.docker.swarmkit import specs_pb2
from swarm.api.docker.swarmkit.specs_pb2 import Mount
from swarm.settings.policy import STACK_LABEL
from swarm.settings.volume_drivers import PLAIN, driver_of
from swarmctl.deploy.model import ClusterState, Stack, StackService
from swarmctl.deploy.specs import mounts_of

_ADVICE: Final = "give the volume another name to get a new, empty one"


def keep_volume_settings(stack: Stack, cluster: ClusterState) -> None:
    """Report settings that cannot take effect. Changed labels restart no service."""
    for service in stack.services.values():
        deployed = cluster.services.get(service.name)
        earlier = {mount.source: mount for mount in mounts_of(deployed.spec)} if deployed else {}
        for mount in mounts_of(service.spec):
            is_own = STACK_LABEL in mount.volume_options.labels  # External volumes have none.
            if mount.type != specs_pb2.MOUNT_TYPE_VOLUME or not is_own:
                continue
            if mount.source in earlier:
                _keep_labels(stack, cluster, service, mount, earlier[mount.source])
            elif driver_of(mount) == PLAIN:
                _check_dropped_options(stack, cluster, service, mount.source)


def _check_dropped_options(
    stack: Stack, cluster: ClusterState, service: StackService, name: str
) -> None:
    """Refuse a volume that the project has created with options that its file no longer has."""
    nodes = set()
    for node_id in cluster.allowed_nodes(service.spec) & cluster.inventories.keys():
        for copy in cluster.inventories[node_id].volumes:
            has_settings = copy.options or copy.driver != PLAIN.name
            if (copy.name, copy.stack) == (name, stack.name) and has_settings:
                nodes.add(node_id)
    if nodes:
        stack.report.about(f"volume {name}").refuse(
            f"it exists on {cluster.hostnames(nodes)} with a driver or options that the file no"
            f" longer has: restore them, declare it external, or {_ADVICE}"
        )


def _keep_labels(
    stack: Stack, cluster: ClusterState, service: StackService, mount: Mount, earlier: Mount
) -> None:
    labels = earlier.volume_options.labels
    options = mount.volume_options
    exists = cluster.holders(mount.source) & cluster.allowed_nodes(service.spec)
    if exists and STACK_LABEL in labels and labels != options.labels:
        stack.report.warn(f"volume {mount.source}: the change of its labels is ignored: {_ADVICE}")
        options.labels.clear()
        options.labels.update(labels)
