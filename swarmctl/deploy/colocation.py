"""Pins tied services to one node, or reports that their data or settings keep them apart."""

from __future__ import annotations

from collections.abc import Sequence

from swarm.api.docker.swarmkit import types_pb2
from swarm.contract import STICKY_LABEL
from swarm.scheduler.constraints import has_platform
from swarmctl.deploy.model import ClusterState, Stack, StackService
from swarmctl.deploy.placement import is_available, pin_for_good
from swarmctl.deploy.ties import Tie


def colocate(stack: Stack, cluster: ClusterState, ties: Sequence[Tie]) -> None:
    """Pin tied services to a common node where possible. Call this after placing their data."""
    gathered = {item.name for tie in ties if tie.has_new_files(cluster) for item in tie.services}
    possible = {
        name: _possible_nodes(item, cluster, may_gather=name in gathered)
        for name, item in stack.services.items()
    }
    groups = {name: frozenset({name}) for name in stack.services}
    reasons: dict[str, str] = {}
    for tie in ties:
        names = [service.name for service in tie.services]
        nodes = set(tie.nodes or cluster.nodes).intersection(*(possible[name] for name in names))
        if not nodes:
            _report_apart(stack, cluster, tie)
            continue
        group = frozenset().union(*(groups[name] for name in names))
        for name in group:
            groups[name] = group
            possible[name] = nodes
            reasons.setdefault(name, tie.reason)
    for name, reason in reasons.items():
        node_id = _best_node(cluster, groups[name], possible[name])
        pin_for_good(stack, cluster, stack.services[name], node_id, reason)


def _report_apart(stack: Stack, cluster: ClusterState, tie: Tie) -> None:
    """Refuse to let services begin to share files that each node would have its own copy of."""
    problem = (
        f"{tie.reason}, but they may run on different nodes: give them a constraint for the same"
        " node, and move their data there"
    )
    can_start = all(cluster.allowed_nodes(service.spec) for service in tie.services)
    if can_start and tie.has_new_files(cluster):
        stack.report.refuse(
            f"{problem}. If all nodes have the same files, or need not, set {STICKY_LABEL}:"
            f' "false" in the deploy.labels of {tie.services[-1].key}'
        )
    else:
        stack.report.warn(problem)


def _possible_nodes(service: StackService, cluster: ClusterState, *, may_gather: bool) -> set[str]:
    """Return the nodes that could run all tasks of a service without leaving data behind.

    Replicas that merely happen to run on several nodes are brought together if ``may_gather``.
    """
    spec = service.spec
    placement = spec.task.placement
    nodes = cluster.allowed_nodes(spec)
    is_scattered = spec.replicated.replicas > 1 and len(cluster.running_on(service.name)) > 1
    if len(nodes) > 1 and (_is_spread(service) or (is_scattered and not may_gather)):
        return set()
    if service.data_nodes:
        nodes &= service.data_nodes
    return {key for key in nodes if has_platform(placement.SerializeToString(), cluster.nodes[key])}


def _is_spread(service: StackService) -> bool:
    """Return whether a service's replicas are meant to be on several nodes, or have data there."""
    spec = service.spec
    placement = spec.task.placement
    modes = {port.publish_mode for port in spec.endpoint.ports}
    needs_several = (
        0 < placement.max_replicas < spec.replicated.replicas
        or bool(placement.preferences)
        or types_pb2.PUBLISH_MODE_HOST in modes
    )
    return len(service.data_nodes) > 1 or (spec.replicated.replicas > 1 and needs_several)


def _best_node(cluster: ClusterState, names: frozenset[str], nodes: set[str]) -> str:
    """Choose the node that restarts the fewest services, and otherwise prefer this one."""

    def rank(node_id: str) -> tuple[bool, bool, int, bool, str]:
        was_chosen = any(node_id in cluster.pin_of(name) for name in names)
        running = sum(node_id in cluster.running_on(name) for name in names)
        is_here = node_id == cluster.node_id
        return is_available(cluster.nodes[node_id]), was_chosen, running, is_here, node_id

    return max(nodes, key=rank)
