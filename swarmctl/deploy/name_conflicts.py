"""Finds the names that resolve to another project's service on a shared network."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from itertools import permutations

from swarm.api.docker.swarmkit.specs_pb2 import NetworkSpec, ServiceSpec
from swarmctl.deploy.model import ClusterState, Stack
from swarmctl.deploy.specs import stack_of


def check_names(stack: Stack, cluster: ClusterState) -> None:
    """Warn if a service name in one project can resolve to a service of another project."""
    networks = dict(stack.networks)
    for name, network in cluster.networks.items():
        networks[name] = networks[network.id] = network.spec
    specs = [item.spec for item in cluster.services.values() if stack_of(item.spec) != stack.name]
    specs += [service.spec for service in stack.services.values()]
    owners: dict[tuple[str, str], list[ServiceSpec]] = defaultdict(list)
    projects: dict[str, list[ServiceSpec]] = defaultdict(list)
    names = {spec.annotations.name: _names_by_network(spec, networks) for spec in specs}
    for spec in specs:
        projects[stack_of(spec)].append(spec)
        for network_name, aliases in names[spec.annotations.name].items():
            for alias in aliases:
                owners[network_name, alias].append(spec)
    projects.pop("", None)
    warnings = set()
    for project, members in projects.items():
        for client, alias, meant in _lookups([item.annotations.name for item in members], names):
            first = next(network for network in names[client] if (network, alias) in owners)
            for other in owners[first, alias]:
                if stack_of(other) != project and stack.name in {project, stack_of(other)}:
                    warnings.add(
                        f"in project {project}, the name {alias} can lead to"
                        f" {other.annotations.name} on the network {first}: connect to {meant}"
                        " instead, or rename one of the services"
                    )
    stack.report.warnings.extend(sorted(warnings))


def _lookups(
    members: list[str], names: Mapping[str, Mapping[str, set[str]]]
) -> Iterator[tuple[str, str, str]]:
    """Yield each service of a project, a name that it may look up, and the intended service."""
    for client, server in permutations(members, 2):
        for network in names[client]:
            for alias in names[server].get(network, ()):
                yield client, alias, server


def _names_by_network(
    spec: ServiceSpec, networks: Mapping[str, NetworkSpec]
) -> dict[str, set[str]]:
    """Return a service's names on each of its networks, in the order in which DNS searches them."""
    entries = []
    for attachment in spec.task.networks or spec.networks:
        network = networks.get(attachment.target)
        if network is not None:
            aliases = {alias.lower() for alias in (spec.annotations.name, *attachment.aliases)}
            entries.append((network.internal, network.annotations.name, aliases))
    return {name: aliases for _, name, aliases in sorted(entries)}
