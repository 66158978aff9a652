"""Keeps services on the nodes that have their data, as if the project ran on one host.

A service with local data is sticky: it starts anywhere, and stays there. If only one node will do
from the start, the service is also pinned to that node by a constraint.
"""

from __future__ import annotations

import re
from pathlib import PurePosixPath
from typing import Final

from swarm.api.docker.swarmkit import specs_pb2
from swarm.api.docker.swarmkit.specs_pb2 import Mount, ServiceSpec
from swarm.contract import STICKY_LABEL
from swarm.docker.convert import Json
from swarm.model import Node, NodeAvailability, NodeState
from swarm.scheduler.constraints import satisfies
from swarm.settings import devices
from swarm.settings.label_values import boolean_of
from swarm.settings.local_data import is_local_data
from swarm.settings.policy import STACK_LABEL
from swarmctl.deploy.lifecycle import replicas_of
from swarmctl.deploy.model import ClusterState, Project, Stack, StackService
from swarmctl.deploy.specs import is_global, labels_of, mounts_of
from swarmctl.text import listed

_PIN: Final = "node.id=="
_NAMES_NODE: Final = re.compile(r"\s*node\.(id|hostname)\s*==", re.IGNORECASE)
_ON_EVERY_NODE: Final = ("/etc/localtime", "/etc/timezone", "/lib/modules", "/dev/net/tun")


def place(project: Project, stack: Stack, cluster: ClusterState) -> None:
    """Add stickiness and constraints to the stack's services, or report why no node will do."""
    for group in _volume_groups(stack):
        _place_group(project, stack, cluster, group)
    for service in stack.services.values():
        data = local_data(service.spec)
        if data and not is_global(service.spec) and not _may_leave_data(service):
            if STICKY_LABEL not in labels_of(service.spec):
                labels_of(service.spec)[STICKY_LABEL] = "true"
            service.notes.append(f"sticky: stays with its data in {listed(data.values())}")


def local_data(spec: ServiceSpec) -> dict[str, str]:
    """Return the local volumes and host paths that a service writes to, each with its target."""
    return {mount.source: mount.target for mount in mounts_of(spec) if is_local_data(mount)}


def may_run_on(spec: ServiceSpec, node: Node) -> bool:
    """Return whether a node meets a service's constraints."""
    return satisfies(spec.task.placement.SerializeToString(), node)


def pinned_node(spec: ServiceSpec) -> str:
    """Return the ID of the node to which a deployment has pinned a service, if any."""
    for constraint in spec.task.placement.constraints:
        if constraint.startswith(_PIN):
            return constraint.removeprefix(_PIN)
    return ""


def has_traefik_labels(service: Json) -> bool:
    """Return whether a Compose service expects Traefik to find its containers in the engine."""
    labels = service.get("labels", {})
    is_disabled = labels.get("traefik.enable") == "false"
    return not is_disabled and any(label.startswith("traefik.") for label in labels)


def _may_leave_data(service: StackService) -> bool:
    return boolean_of(labels_of(service.spec), STICKY_LABEL) is False


def _volumes(spec: ServiceSpec) -> set[str]:
    """Return the local volumes that a service reads or writes, except those of single tasks."""
    if is_global(spec) or boolean_of(labels_of(spec), STICKY_LABEL) is False:
        return set()
    names = set()
    for mount in mounts_of(spec):
        writable = Mount(type=mount.type, source=mount.source, volume_options=mount.volume_options)
        if mount.type == specs_pb2.MOUNT_TYPE_VOLUME and is_local_data(writable):
            names.add(mount.source)
    return {name for name in names if "{{" not in name}


def _volume_groups(stack: Stack) -> list[list[StackService]]:
    """Partition the services, so that those that share a local volume are in one group."""
    volumes = {name: _volumes(service.spec) for name, service in stack.services.items()}
    groups: list[list[StackService]] = []
    for service in stack.services.values():
        merged = [service]
        for group in list(groups):
            if any(volumes[service.name] & volumes[member.name] for member in group):
                groups.remove(group)
                merged += group
        groups.append(merged)
    return groups


def _host_paths(spec: ServiceSpec) -> list[str]:
    """Return the host paths that a service mounts, directly or as the device of a volume."""
    paths = []
    for mount in mounts_of(spec):
        options = mount.volume_options.driver_config.options
        if mount.type == specs_pb2.MOUNT_TYPE_BIND:
            paths.append(mount.source)
        elif "bind" in options.get("o", "") and "device" in options:
            paths.append(options["device"])
    return paths


def _host_need(project: Project, service: StackService) -> str:
    """Return what ties a service to one host, unless its file was written for several."""
    spec = service.spec
    if spec.task.placement.constraints or is_global(spec) or _may_leave_data(service):
        return ""
    if project.services[service.key].get("network_mode") == "host":
        return "the host's network"
    if has_traefik_labels(project.services[service.key]):
        return "container labels for Traefik"
    paths = _host_paths(spec)
    paths += [device.source for device in devices.parse_lenient(labels_of(spec)).devices]
    return next((path for path in paths if path not in _ON_EVERY_NODE), "")


def _earlier_pin(cluster: ClusterState, service: StackService) -> set[str]:
    """Return the node to which a service is pinned, unless its file now names a node itself."""
    deployed = cluster.services.get(service.name)
    if deployed is None or any(map(_NAMES_NODE.match, service.spec.task.placement.constraints)):
        return set()
    return {pinned_node(deployed.spec)} & cluster.nodes.keys()


def _nodes_with_data(cluster: ClusterState, name: str) -> set[str]:
    """Return the nodes on which a service has left data, if it stores any."""
    if name in cluster.homes:
        return cluster.homes[name]
    if running := cluster.running_on(name):
        return running
    has_run = [task for task in cluster.tasks_of(name) if task.status.HasField("container")]
    if not has_run:
        return set()
    return {max(has_run, key=lambda task: task.meta.created_at.ToNanoseconds()).node_id}


def _data_owners(stack: Stack, cluster: ClusterState, group: list[StackService]) -> set[str]:
    """Return the present and former services that have used the data of a group."""
    sources: set[str] = set()
    owners = set()
    for service in group:
        sources |= _volumes(service.spec) | local_data(service.spec).keys()
        if local_data(service.spec) and service.name in cluster.homes:
            owners.add(service.name)
    for name, deployed in cluster.stack_services(stack.name).items():
        if sources & (_volumes(deployed.spec) | local_data(deployed.spec).keys()):
            owners.add(name)
    return owners


def _needs_one_node(project: Project, group: list[StackService]) -> bool:
    """Return whether several tasks share a volume, and the file does not spread them on purpose."""
    if len(group) > 1:
        return True
    spec = group[0].spec
    is_spread = spec.task.placement.max_replicas or STICKY_LABEL in labels_of(spec)
    return replicas_of(project.services[group[0].key]) > 1 and not is_spread


def _choose_nodes(
    project: Project, stack: Stack, cluster: ClusterState, group: list[StackService]
) -> tuple[set[str], str]:
    """Return the nodes that a group must run on, and why. More than one node is a conflict."""
    owners = _data_owners(stack, cluster, group)
    homes = {node for name in owners for node in _nodes_with_data(cluster, name)}
    for service in group:
        for path in _host_paths(service.spec):
            if PurePosixPath(path).is_relative_to(project.directory):
                return homes | {cluster.node_id}, f"{service.key} mounts {path}"
    for service in group:
        if need := _host_need(project, service):
            nodes = homes or _earlier_pin(cluster, service) or {cluster.node_id}
            return nodes, f"{service.key} uses {need}"
    volumes = {name for service in group for name in _volumes(service.spec)}
    if not volumes:
        return set(), ""
    service = group[0]
    for name in sorted(volumes & cluster.volumes.keys()):
        if cluster.volumes[name].get(STACK_LABEL) == stack.name:
            continue
        if not homes:
            return {cluster.node_id}, f"the volume {name} already exists"
        if cluster.node_id not in homes and service.name not in cluster.services:
            stack.report.warn(
                f"this node's volume {name} is not used: {service.name} returns to its data on"
                f" {listed(map(cluster.hostname, homes))}"
            )
    if _needs_one_node(project, group):
        return homes or {_common_node(cluster, group)}, f"several tasks share {listed(volumes)}"
    # A renamed service, or one that was not sticky, has data but no home to return to.
    lacks_home = service.name not in cluster.homes and local_data(service.spec)
    if len(homes) == 1 and (lacks_home or _earlier_pin(cluster, service)):
        return homes, f"it uses the volume {listed(volumes)}"
    return set(), ""


def _common_node(cluster: ClusterState, group: list[StackService]) -> str:
    """Return an available node that suits a whole group, preferring this one."""
    for node_id in (cluster.node_id, *sorted(cluster.nodes)):
        node = cluster.nodes[node_id]
        if is_available(node) and all(may_run_on(service.spec, node) for service in group):
            return node_id
    return cluster.node_id


def is_available(node: Node) -> bool:
    is_active = node.spec.availability is NodeAvailability.ACTIVE
    return is_active and node.status.state is NodeState.READY


def _place_group(
    project: Project, stack: Stack, cluster: ClusterState, group: list[StackService]
) -> None:
    nodes, reason = _choose_nodes(project, stack, cluster, group)
    if not nodes:
        return
    hostnames = listed(map(cluster.hostname, nodes))
    for service in group:
        report = stack.report.about(f"service {service.key}")
        node = cluster.nodes.get(min(nodes))
        if len(nodes) > 1:
            report.refuse(
                f"{reason}, but its data would be split between {hostnames}: bring the data to one"
                " node, and record that with 'swarm service release --to'"
            )
        elif node is None:
            report.refuse("the node with its data has left the swarm: see 'swarm service homes'")
        elif not may_run_on(service.spec, node):
            report.refuse(f"{reason} on {hostnames}, which its constraints exclude: change them")
        else:
            constraints = service.spec.task.placement.constraints
            if not any(map(_NAMES_NODE.match, constraints)):
                constraints.append(_PIN + node.id)
            service.notes.append(f"runs only on {hostnames}: {reason}")
            if not is_available(node):
                report.warn(f"it can start only on {hostnames}, which is down, paused or drained")
