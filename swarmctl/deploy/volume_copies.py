"""Chooses among the copies of a volume that no service uses, and refuses if that would be a guess.

A node that cannot be asked counts only if it has run the project.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from swarm.contract import AGENT_VERSION_LABEL, STACK_LABEL
from swarm.reports.restore import is_lost
from swarm.settings.local_data import is_shared_storage
from swarmctl.deploy.model import ClusterState, Report, Stack, StackService
from swarmctl.deploy.specs import mounts_of, stack_of


def docker_nodes(cluster: ClusterState) -> set[str]:
    """Return the nodes that are up, but can never be asked, because they run Docker Swarm."""
    found = set()
    for node in cluster.nodes.values():
        engine = node.description.engine if node.description else None
        if engine is not None and AGENT_VERSION_LABEL not in engine.labels and not is_lost(node):
            found.add(node.id)
    return found & cluster.without_volume_list()


def silent_nodes(project: str, cluster: ClusterState) -> set[str]:
    """Return the nodes that have run a project, and do not list their volumes at present."""
    nodes = {task.node_id for task in cluster.tasks if task.status.HasField("container")}
    nodes = nodes.union(*_homes(project, cluster).values())
    return (nodes & cluster.without_volume_list()) - docker_nodes(cluster)


def refuse_for_silence(report: Report, cluster: ClusterState, silent: Collection[str]) -> None:
    """Report that a volume's data may be on nodes that cannot be asked."""
    report.refuse(
        f"its data may be on {cluster.hostnames(silent)}, which has run the project and cannot be"
        " asked: bring that node back. If it is lost, restore its data on another node, and run"
        f" 'swarm node rm --force {' '.join(sorted(silent))}'"
    )


def copies_with_data(cluster: ClusterState, volume: str) -> set[str]:
    """Return the nodes whose copy of a volume is local, and not known to be empty."""
    nodes = cluster.holders(volume)
    for node_id, inventory in cluster.inventories.items():
        for copy in (item for item in inventory.volumes if item.name == volume):
            if copy.is_empty or is_shared_storage(copy.driver, copy.options):
                nodes.discard(node_id)
    return nodes


def choose_copy(
    stack: Stack,
    cluster: ClusterState,
    group: Sequence[StackService],
    volume: str,
    preferred: Collection[str],
    *,
    is_spread: bool,
) -> set[str]:
    """Return the node whose copy of a volume a group gets, or nothing if it gets a new one."""
    report = stack.report.about(f"volume {volume}")
    allowed = set.intersection(*(cluster.allowed_nodes(service.spec) for service in group))
    holders = cluster.holders(volume)
    if not holders:
        _check_docker_nodes(stack, cluster, allowed, report)
        return set()
    filled = copies_with_data(cluster, volume)
    where = f"it has data on {cluster.hostnames(filled)}"
    is_imported = (
        volume in cluster.volumes and cluster.volumes[volume].get(STACK_LABEL) != stack.name
    )
    if is_spread and not is_imported:
        uses_all = filled <= allowed and len(allowed) <= group[0].spec.replicated.replicas
        if filled and not (uses_all or allowed <= filled):
            report.refuse(
                f"{where}, but replicas may start on other nodes with an empty one: add"
                " constraints that allow those nodes, and no more nodes than there are replicas"
            )
        return set()
    usable = (filled or holders) & allowed
    if not usable:
        if filled:
            report.refuse(
                f"{where}, which the constraints exclude: change them, copy the data to a node that"
                " they allow, or remove the volume"
            )
        return set()
    if any(volume in container.written for container in cluster.containers) and not preferred:
        preferred = {cluster.node_id}  # A container here has used it, such as one of Compose.
    usable = usable.intersection(preferred) or usable
    mounts = (mount for service in group for mount in mounts_of(service.spec))
    is_written = any(mount.source == volume and not mount.read_only for mount in mounts)
    if len(usable & filled) > 1 and is_written:
        report.refuse(
            f"{where}: add a constraint for the node with the right copy, or remove the others"
        )
    return {min(usable, key=lambda key: (key != cluster.node_id, cluster.hostname(key)))}


def _homes(project: str, cluster: ClusterState) -> dict[str, set[str]]:
    """Return the homes of a project's services. Removed ones are known only by their names."""

    def is_own(name: str) -> bool:
        if name in cluster.services:
            return stack_of(cluster.services[name].spec) == project
        return name.startswith(f"{project}_".replace(".", "-"))

    return {name: nodes for name, nodes in cluster.homes.items() if is_own(name)}


def _check_docker_nodes(
    stack: Stack, cluster: ClusterState, allowed: set[str], report: Report
) -> None:
    """Refuse a new volume if a service, perhaps renamed, has left data on a node of Docker's."""
    homes = _homes(stack.name, cluster)
    gone = homes.keys() - cluster.services.keys() - stack.services.keys()
    nodes = docker_nodes(cluster) & set().union(*(homes[name] for name in gone))
    if nodes and not (len(allowed) == 1 and allowed <= nodes):
        report.refuse(
            f"its data may be on {cluster.hostnames(nodes)}, which runs Docker Swarm and cannot be"
            " asked: add a constraint for that node, or create the volume on another"
        )
