"""Finds the names that resolve to another project's service on a shared network."""

from __future__ import annotations

from swarmctl.deploy.model import ClusterState, Stack
from swarmctl.deploy.specs import stack_of
from swarmctl.warnings.shared_names import SharedNames


def check_names(stack: Stack, cluster: ClusterState) -> None:
    """Warn if a service name in one project can resolve to a service of another project."""
    networks = dict(stack.networks)
    for name, network in cluster.networks.items():
        networks[name] = networks[network.id] = network.spec
    specs = [item.spec for item in cluster.services.values() if stack_of(item.spec) != stack.name]
    specs += [service.spec for service in stack.services.values()]
    shared = SharedNames(specs, networks)
    warnings = set()
    for wrong in shared.wrong_answers():
        project = shared.stacks[wrong.client]
        if stack.name in {project, shared.stacks[wrong.other]}:
            warnings.add(
                f"in project {project}, the name {wrong.name} can lead to {wrong.other} on the"
                f" network {wrong.network}: connect to {wrong.meant} instead, or rename one of the"
                " services"
            )
    stack.report.warnings.extend(sorted(warnings))
