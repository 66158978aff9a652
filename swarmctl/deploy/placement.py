"""Keeps services on the nodes that have their data, as if the project ran on one host.

A service with local data is sticky. If only one node will do, the service is also pinned to that
node by a constraint. A pin that only chooses its first node is removed once that is its home, so
that ``swarm service release`` can move it.
"""

from __future__ import annotations

import re
from collections import Counter
from typing import Final, NamedTuple

from swarm.api.docker.swarmkit import types_pb2
from swarm.api.docker.swarmkit.specs_pb2 import ServiceSpec
from swarm.contract import STICKY_LABEL
from swarm.model import Node, NodeAvailability, NodeState
from swarm.reports.restore import is_lost, replace_command
from swarm.scheduler.constraints import has_platform
from swarm.settings import devices
from swarm.settings.label_values import is_on
from swarmctl.deploy.data import (
    has_adopted_volumes,
    local_data,
    locate_data,
    may_leave_data,
    named_volumes,
)
from swarmctl.deploy.home_moves import check_new_home
from swarmctl.deploy.host_ties import host_address, host_need, is_for_several_hosts, project_path
from swarmctl.deploy.lifecycle import replicas_of
from swarmctl.deploy.model import ClusterState, Project, Stack, StackService
from swarmctl.deploy.pins import pin, remove_first_pin
from swarmctl.deploy.specs import is_global, is_job, labels_of, may_run_on, runs_once
from swarmctl.text import listed

_NAMES_NODE: Final = re.compile(r"\s*node\.(id|hostname)\s*==", re.IGNORECASE)


class _Choice(NamedTuple):
    """The nodes that a group must run on, and why. More than one node is a conflict."""

    nodes: set[str]
    reason: str
    is_for_start: bool = False
    remark: str = ""


def place(project: Project, stack: Stack, cluster: ClusterState) -> None:
    """Add stickiness and constraints to the stack's services, or report why no node will do."""
    for group in _volume_groups(stack):
        is_spread = _is_spread(project, group)
        data_nodes = locate_data(stack, cluster, group, is_spread=is_spread)
        adopting = _choose_adopted(cluster, group)
        data_nodes |= adopting.nodes if adopting else set()
        choice = _choose_nodes(project, cluster, group, data_nodes) or adopting
        for service in group:
            service.data_nodes = data_nodes
            _check_host_address(stack, cluster, service, choice.nodes if choice else data_nodes)
            _make_sticky(service)
            if choice is not None:
                _apply(stack, cluster, service, choice)


def start_new_data_here(project: Project, stack: Stack, cluster: ClusterState) -> None:
    """Let services whose volumes are all new start on this node, where Compose would create them.

    Their images must have been chosen, because those decide which platforms will do.
    """
    node = cluster.nodes[cluster.node_id]
    for service in stack.services.values():
        spec = service.spec
        is_single = 1 in {spec.replicated.replicas, spec.replicated_job.total_completions}
        has_new_data = (
            is_on(labels_of(spec), STICKY_LABEL) and local_data(spec) and not service.data_nodes
        )
        if STICKY_LABEL in project.services[service.key].get("deploy", {}).get("labels", {}):
            continue  # The file was written for a cluster.
        if is_job(spec) and not (runs_once(spec) and named_volumes(spec)):
            continue  # A job's pin stays, because removing it would run the job again.
        if is_single and has_new_data and not _has_demands(spec) and _suits(spec, node):
            choice = _Choice({node.id}, "its volumes are new", is_for_start=not is_job(spec))
            _apply(stack, cluster, service, choice)


def release_empty_slots(cluster: ClusterState, service: StackService) -> None:
    """Let the slots of a service that becomes sticky leave nodes on which it may no longer run.

    Managers take the node of a slot's last task for its home, even if that task had no data.
    """
    spec = service.spec
    if not is_on(labels_of(spec), STICKY_LABEL) or is_global(spec):
        return
    deployed = cluster.services.get(service.name)
    for slot, node_id in cluster.home_slots.get(service.name, {}).items():
        if deployed is None and node_id not in {*cluster.nodes, *service.data_nodes}:
            service.released_slots[slot] = ""  # Its home has been removed from the swarm.
    if deployed is None or is_on(labels_of(deployed.spec), STICKY_LABEL):
        return
    allowed = cluster.allowed_nodes(spec)
    # Releasing a slot to no particular node stops its task, which would repeat a job's run.
    home = _common_node(cluster, [service]) if is_job(spec) or len(allowed) == 1 else ""
    for task in cluster.tasks_of(service.name):
        if task.node_id and task.node_id not in allowed | service.data_nodes:
            service.released_slots[task.slot] = home


def pin_for_good(
    stack: Stack, cluster: ClusterState, service: StackService, node_id: str, reason: str
) -> None:
    """Pin a service permanently to one of its allowed nodes."""
    remove_first_pin(service.spec)
    if not _names_node(service.spec):
        _apply(stack, cluster, service, _Choice({node_id}, reason))


def is_available(node: Node) -> bool:
    is_active = node.spec.availability is NodeAvailability.ACTIVE
    return is_active and node.status.state is NodeState.READY


def _volume_groups(stack: Stack) -> list[list[StackService]]:
    """Partition the services, so that those that share a local volume are in one group."""
    volumes = {name: named_volumes(service.spec) for name, service in stack.services.items()}
    groups: list[list[StackService]] = []
    for service in stack.services.values():
        merged = [service]
        for group in list(groups):
            if any(volumes[service.name] & volumes[member.name] for member in group):
                groups.remove(group)
                merged += group
        groups.append(merged)
    return groups


def _is_spread(project: Project, group: list[StackService]) -> bool:
    """Return whether the file gives a service's replicas a volume on each of their nodes."""
    spec = group[0].spec
    is_wanted = bool(spec.task.placement.max_replicas) or STICKY_LABEL in labels_of(spec)
    return len(group) == 1 and replicas_of(project.services[group[0].key]) > 1 and is_wanted


def _choose_adopted(cluster: ClusterState, group: list[StackService]) -> _Choice | None:
    """Choose this node for services that adopt volumes from Compose, until they have run."""
    here = {cluster.node_id}
    for service in group:
        homes = cluster.homes.get(service.name)
        if is_job(service.spec):  # Removing its pin would run it again.
            is_due = not homes or homes == here
        else:  # It gets no home if its new image has no use for the volumes.
            is_due = not homes and not cluster.running_on(service.name)
        if is_due and has_adopted_volumes(service.spec, cluster):
            reason = f"{service.key} has anonymous volumes from Compose"
            return _Choice(here, reason, is_for_start=not is_job(service.spec))
    return None


def _choose_nodes(
    project: Project, cluster: ClusterState, group: list[StackService], data_nodes: set[str]
) -> _Choice | None:
    here = {cluster.node_id}
    for service in group:
        if path := project_path(project, service.spec):
            return _Choice(data_nodes | here, f"{service.key} mounts {path}")
    for service in group:
        if need := host_need(project, service):
            nodes = data_nodes or _earlier_pin(cluster, service) or here
            return _Choice(nodes, f"{service.key} uses {need}")
    for service in group:
        nodes = _earlier_pin(cluster, service) or here
        if (
            _is_tied(cluster, service)
            and data_nodes <= nodes
            and _all_may_run(cluster, group, nodes)
        ):
            return _Choice(nodes, f"{service.key} uses {host_address(service.spec)}")
    volumes = named_volumes(*(service.spec for service in group))
    if not volumes:
        return None
    service = group[0]
    is_single = len(group) == 1 and replicas_of(project.services[service.key]) <= 1
    if not is_single and not _is_spread(project, group):
        nodes = data_nodes or {_common_node(cluster, group)}
        present = {volume for volume in volumes if cluster.holders(volume) & nodes}
        remark = f"; that node has {listed(present)}" if present else ""
        shared = _shared_volumes(project, group)
        return _Choice(nodes, f"several tasks share {listed(shared)}", remark=remark)
    if len(data_nodes) != 1:
        known = cluster.homes.get(service.name) or cluster.running_on(service.name)
        is_split = is_single and not data_nodes <= known
        return _Choice(data_nodes, f"it uses {listed(volumes)}") if is_split else None
    choice = _Choice(data_nodes, f"it uses the volume {listed(volumes)}")
    if _earlier_pin(cluster, service):
        return choice
    if not local_data(service.spec):  # A service that only reads volumes has no home.
        has_copies = all(len(cluster.holders(volume)) > 1 for volume in volumes)
        return None if has_copies and service.name in cluster.services else choice
    if cluster.homes.get(service.name) == data_nodes:
        return None
    return choice._replace(is_for_start=is_single and not is_job(service.spec))


def _shared_volumes(project: Project, group: list[StackService]) -> set[str]:
    """Return the volumes that several services of a group, or several replicas, mount."""
    users: Counter[str] = Counter()
    for service in group:
        replicas = max(replicas_of(project.services[service.key]), 1)
        users.update(dict.fromkeys(named_volumes(service.spec), replicas))
    return {volume for volume, count in users.items() if count > 1}


def _earlier_pin(cluster: ClusterState, service: StackService) -> set[str]:
    """Return the node to which a service is pinned, unless its file now names a node itself."""
    return set() if _names_node(service.spec) else cluster.pin_of(service.name)


def _names_node(spec: ServiceSpec) -> bool:
    return any(map(_NAMES_NODE.match, spec.task.placement.constraints))


def _is_tied(cluster: ClusterState, service: StackService) -> bool:
    """Return whether to pin a service because it uses an address of its host.

    One that is deployed with that address and without a pin stays free: it may work on every node.
    """
    spec = service.spec
    if not host_address(spec) or is_for_several_hosts(spec):
        return False
    if _earlier_pin(cluster, service):
        return True
    deployed = cluster.services.get(service.name)
    if deployed is not None and host_address(deployed.spec):
        return False
    is_spread = spec.task.placement.max_replicas or spec.task.placement.preferences
    return not is_spread and _suits(spec, cluster.nodes[cluster.node_id])


def _check_host_address(
    stack: Stack, cluster: ClusterState, service: StackService, nodes: set[str]
) -> None:
    """Warn if a service that uses an address of its host is not going to stay on this one."""
    address = host_address(service.spec)
    if not address or is_for_several_hosts(service.spec) or len(cluster.nodes) == 1:
        return
    if nodes != (_earlier_pin(cluster, service) or {cluster.node_id}):
        stack.report.warn(
            f"service {service.key} uses {address}, but may run on another node than this one:"
            " add a constraint for the nodes on which that works"
        )


def _all_may_run(cluster: ClusterState, group: list[StackService], nodes: set[str]) -> bool:
    return all(may_run_on(service.spec, cluster.nodes[node]) for service in group for node in nodes)


def _common_node(cluster: ClusterState, group: list[StackService]) -> str:
    """Return an available node that suits a whole group, preferring this one."""
    for node_id in (cluster.node_id, *sorted(cluster.nodes)):
        if is_available(cluster.nodes[node_id]) and _all_may_run(cluster, group, {node_id}):
            return node_id
    return cluster.node_id


def _has_demands(spec: ServiceSpec) -> bool:
    """Return whether a service says where it runs, or needs something that not every node has."""
    placement = spec.task.placement
    return bool(
        placement.constraints
        or placement.preferences
        or spec.task.resources.HasField("reservations")
        or devices.parse_lenient(labels_of(spec)) != devices.NONE
        or any(port.publish_mode == types_pb2.PUBLISH_MODE_HOST for port in spec.endpoint.ports)
    )


def _suits(spec: ServiceSpec, node: Node) -> bool:
    return is_available(node) and has_platform(spec.task.placement.SerializeToString(), node)


def _make_sticky(service: StackService) -> None:
    spec = service.spec
    data = local_data(spec)
    if data and not is_global(spec) and not may_leave_data(spec):
        if STICKY_LABEL not in labels_of(spec):
            labels_of(spec)[STICKY_LABEL] = "true"
        service.notes.append(f"sticky: stays with its data in {listed(data.values())}")


def _apply(stack: Stack, cluster: ClusterState, service: StackService, choice: _Choice) -> None:
    report = stack.report.about(f"service {service.key}")
    hostnames = cluster.hostnames(choice.nodes)
    node = cluster.nodes.get(min(choice.nodes))
    if len(choice.nodes) > 1:
        advice = "copy its volumes to one node, and remove them from the others"
        if service.name in cluster.services:
            advice = "bring the data to one node, and record that with 'swarm service release --to'"
        if lost := [key for key in sorted(choice.nodes) if is_lost(cluster.nodes.get(key))]:
            advice = f"restore the lost node's data, and run '{replace_command(lost[0])}'"
        advice += f'. If all nodes share that storage, set {STICKY_LABEL}: "false" in deploy.labels'
        report.refuse(f"{choice.reason}, but its data would be split between {hostnames}: {advice}")
    elif node is None:
        report.refuse(
            "the node with its data has left the swarm: restore the data, and run"
            f" '{replace_command(min(choice.nodes))}'"
        )
    elif not may_run_on(service.spec, node):
        report.refuse(f"{choice.reason} on {hostnames}, which its constraints exclude: change them")
    else:
        if not _names_node(service.spec):
            pin(service.spec, node.id, is_temporary=choice.is_for_start)
        is_sticky = is_on(labels_of(service.spec), STICKY_LABEL) and local_data(service.spec)
        if is_sticky and cluster.homes.get(service.name, choice.nodes) != choice.nodes:
            service.new_home = node.id
            check_new_home(stack, cluster, service)
        verb = "starts" if choice.is_for_start else "runs only"
        service.notes.append(f"{verb} on {hostnames}: {choice.reason}{choice.remark}")
        if not is_available(node):
            hint = f": if it is lost, run '{replace_command(node.id)}'" if is_lost(node) else ""
            report.warn(
                f"it can start only on {hostnames}, which is down, disconnected, paused or drained"
                + hint
            )
