"""Handles changed settings of volumes that exist. Engines apply settings only to a new volume."""

from __future__ import annotations

from swarm.api.docker.swarmkit import specs_pb2
from swarm.api.docker.swarmkit.specs_pb2 import Mount
from swarm.reports.facts import VolumeFacts
from swarm.settings.policy import STACK_LABEL
from swarmctl.deploy.model import ClusterState, Stack, StackService
from swarmctl.deploy.specs import mounts_of


def keep_volume_settings(stack: Stack, cluster: ClusterState) -> None:
    """Warn of settings that cannot take effect, and keep them from restarting any service."""
    for service in stack.services.values():
        deployed = cluster.services.get(service.name)
        earlier = {mount.source: mount for mount in mounts_of(deployed.spec)} if deployed else {}
        for mount in mounts_of(service.spec):
            is_own = STACK_LABEL in mount.volume_options.labels  # External volumes have none.
            if mount.type == specs_pb2.MOUNT_TYPE_VOLUME and is_own:
                _check_mount(stack, cluster, service, mount, earlier.get(mount.source))


def _check_mount(
    stack: Stack, cluster: ClusterState, service: StackService, mount: Mount, earlier: Mount | None
) -> None:
    report = stack.report.about(f"volume {mount.source}")
    advice = "give the volume another name to get a new, empty one"
    options = mount.volume_options
    copies = _copies(cluster, service, mount.source)
    if outdated := [key for key, copy in copies.items() if _has_other_driver(copy, mount, earlier)]:
        report.warn(
            f"it exists on {cluster.hostnames(outdated)} with another driver or other driver_opts"
            f" than in the file, and keeps them: {advice}"
        )
        if earlier is not None:
            options.ClearField("driver_config")
            if earlier.volume_options.HasField("driver_config"):
                options.driver_config.CopyFrom(earlier.volume_options.driver_config)
    if earlier is None or not cluster.holders(mount.source) & copies.keys():
        return
    labels = earlier.volume_options.labels
    if STACK_LABEL in labels and labels != options.labels:
        report.warn(f"the change of its labels is ignored: {advice}")
        options.labels.clear()
        options.labels.update(labels)


def _copies(cluster: ClusterState, service: StackService, name: str) -> dict[str, VolumeFacts]:
    """Return the copies of a volume that a service may get, by the node's ID.

    If no node can tell, the volume is presumed to be wherever the service runs.
    """
    in_use = cluster.homes.get(service.name, set()) | cluster.running_on(service.name)
    presumed = in_use if "{{" in name else in_use - cluster.surveyed()
    copies = dict.fromkeys(presumed | cluster.holders(name), VolumeFacts(name=name))
    for node_id, inventory in cluster.inventories.items():
        for volume in inventory.volumes:
            if volume.name == name:
                copies[node_id] = volume
    homes = cluster.homes.get(service.name, set()) & copies.keys()
    usable = homes or cluster.allowed_nodes(service.spec)
    return {node_id: copy for node_id, copy in copies.items() if node_id in usable}


def _has_other_driver(copy: VolumeFacts, mount: Mount, earlier: Mount | None) -> bool:
    driver, options = _driver_of(mount)
    if copy.driver and not any("{{" in value for value in options.values()):
        # Podman adds options in upper case, which it derives from "o".
        actual = {
            key: text for key, text in copy.options.items() if key in options or not key.isupper()
        }
        return (copy.driver.removesuffix(":latest"), actual) != (driver, options)
    return earlier is not None and _driver_of(earlier) != (driver, options)


def _driver_of(mount: Mount) -> tuple[str, dict[str, str]]:
    config = mount.volume_options.driver_config
    return config.name.removesuffix(":latest") or "local", dict(config.options)
