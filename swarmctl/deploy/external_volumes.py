"""Refuses a service whose node would create an empty volume in place of an external one."""

from __future__ import annotations

from swarmctl.deploy.data import named_volumes
from swarmctl.deploy.model import ClusterState, Project, Report, StackService
from swarmctl.deploy.specs import mounts_of
from swarmctl.deploy.volume_copies import docker_nodes


def check_external_volumes(
    project: Project, service: StackService, cluster: ClusterState, report: Report
) -> None:
    """Report the external volumes that are missing where a service, once placed, may run."""
    definitions = project.config.get("volumes", {}).values()
    external = {definition["name"] for definition in definitions if definition.get("external")}
    deployed = cluster.services.get(service.name)
    in_use = set() if deployed is None else {mount.source for mount in mounts_of(deployed.spec)}
    for name in sorted(external & {mount.source for mount in mounts_of(service.spec)}):
        if "{{" in name:
            _check_template(project, service, cluster, name, report)
        elif name not in in_use or not (cluster.holders(name) or cluster.without_volume_list()):
            _check_nodes(service, cluster, name, report)


def _check_nodes(service: StackService, cluster: ClusterState, name: str, report: Report) -> None:
    nodes = cluster.allowed_nodes(service.spec)
    if name in named_volumes(service.spec):  # The service stays with its data.
        nodes = (service.data_nodes & nodes) or nodes
    holders = cluster.holders(name)
    unlisted = cluster.without_volume_list()
    if holders:
        if lacking := nodes - holders - unlisted:
            report.refuse(
                f"the external volume {name} is missing on {cluster.hostnames(lacking)}: create it"
                f" there, or add constraints for {cluster.hostnames(holders)}"
            )
    elif nodes and nodes <= docker_nodes(cluster):
        return  # They cannot be asked, so the file's constraints decide.
    elif unlisted:
        report.refuse(
            f"no node has the external volume {name}, but {cluster.hostnames(unlisted)} cannot be"
            " asked: create it, correct its name, or bring that node back. If the node runs Docker"
            " Swarm, add a constraint for it"
        )
    else:
        report.refuse(f"no node has the external volume {name}: create it, or correct its name")


def _check_template(
    project: Project, service: StackService, cluster: ClusterState, name: str, report: Report
) -> None:
    """Nodes cannot be asked for a name that depends on the task, so the file must choose them."""
    is_new = service.name not in cluster.services and service.name not in cluster.homes
    deploy = project.services[service.key].get("deploy", {})
    if is_new and not deploy.get("placement", {}).get("constraints"):
        report.refuse(
            f"no node is known to have the external volume {name}: add a constraint for the node"
            " that has it"
        )
