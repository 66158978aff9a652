"""Finds the services that work together only on one node, for other reasons than their data."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import combinations
from typing import Final, NamedTuple

from swarm.api.docker.swarmkit.specs_pb2 import ServiceSpec
from swarmctl.deploy.data import may_leave_data
from swarmctl.deploy.host_ties import host_paths, is_for_several_hosts
from swarmctl.deploy.model import ClusterState, Project, Stack, StackService
from swarmctl.deploy.specs import is_global, mounts_of, stack_of

_ENGINE_SOCKETS: Final = ("/docker.sock", "/podman.sock")
_SYSTEM_PATHS: Final = ("/dev/", "/etc/", "/lib/", "/proc/", "/sys/")

_DISCOVERY_VARIABLES: Final = ("VIRTUAL_HOST", "LETSENCRYPT_HOST")
_DISCOVERY_LABELS: Final = ("caddy", "autoheal", "ofelia.", "docker-volume-backup.")
"""Prefixes of the container labels that well-known programs look for through Docker's socket."""


class Tie(NamedTuple):
    """Services whose tasks must all run on one node.

    Attributes:
        services: the services.
        reason: a clause for the plan that says why.
        nodes: the IDs of the suitable nodes. If empty, any node is suitable.
        files: the volumes and host paths that they share.
    """

    services: tuple[StackService, ...]
    reason: str
    nodes: frozenset[str] = frozenset()
    files: frozenset[str] = frozenset()

    def has_new_files(self, cluster: ClusterState) -> bool:
        """Return whether one of the services does not mount the shared files yet."""
        for service in self.services:
            deployed = cluster.services.get(service.name)
            spec = deployed.spec if deployed else ServiceSpec()
            if not self.files <= {*host_paths(spec), *_tmpfs_volumes(spec)}:
                return True
        return False


def find_ties(project: Project, stack: Stack, cluster: ClusterState) -> list[Tie]:
    """Return the ties of a stack's services, which must not have been pinned yet."""
    services = [service for service in stack.services.values() if not is_global(service.spec)]
    sharing = [service for service in services if not may_leave_data(service.spec)]
    return [*_shared_files(sharing), *_discovered(project, stack, cluster)]


def report_engine_clients(project: Project, stack: Stack, cluster: ClusterState) -> None:
    """Report the services that see only their node's containers. Call this before pinning."""
    has_labels = any(service.get("labels") for service in project.services.values())
    for service in stack.services.values():
        socket = _engine_socket(service.spec)
        if not socket or is_global(service.spec) or len(cluster.nodes) == 1:
            continue
        text = f"{socket} lists only the containers on its own node"
        if is_for_several_hosts(service.spec) and not has_labels:  # It probably lists services.
            service.notes.append(text)
        else:
            stack.report.warn(
                f"service {service.key}: {text}: give the services that it must find a constraint"
                " for that node, unless the plan keeps them there"
            )


def _shared_files(services: list[StackService]) -> Iterator[Tie]:
    for service in services:
        volumes = _tmpfs_volumes(service.spec)
        if volumes and service.spec.replicated.replicas > 1:
            reason = f"the replicas of {service.key} share {min(volumes)}"
            yield Tie((service,), reason, files=frozenset(volumes))
    for first, second in combinations(services, 2):
        shared = _tmpfs_volumes(first.spec) & _tmpfs_volumes(second.spec)
        if not (is_for_several_hosts(first.spec) and is_for_several_hosts(second.spec)):
            shared |= _shared_paths(first.spec, second.spec)
        if shared:
            reason = f"{first.key} and {second.key} share {min(shared)}"
            yield Tie((first, second), reason, files=frozenset(shared))


def _tmpfs_volumes(spec: ServiceSpec) -> set[str]:
    names = set()
    for mount in mounts_of(spec):
        if mount.volume_options.driver_config.options.get("type") == "tmpfs":
            names.add(mount.source)
    return {name for name in names if "{{" not in name}


def _shared_paths(first: ServiceSpec, second: ServiceSpec) -> set[str]:
    """Return the host paths that two services mount, and that at least one of them writes to."""
    written = {*host_paths(first, only_writable=True), *host_paths(second, only_writable=True)}
    shared = written.intersection(host_paths(first), host_paths(second))
    shared -= {_engine_socket(first)}
    return {path for path in shared if not f"{path}/".startswith(_SYSTEM_PATHS)}


def _discovered(project: Project, stack: Stack, cluster: ClusterState) -> Iterator[Tie]:
    """Tie each service that is discovered through Docker's socket to the socket's clients."""
    clients = [service for service in stack.services.values() if _engine_socket(service.spec)]
    for service in stack.services.values():
        if is_global(service.spec):
            continue
        definition = project.services[service.key]
        labels = definition.get("labels", {})
        variables = [name for name, value in definition.get("environment", {}).items() if value]
        marks = [name for name in variables if name.startswith(_DISCOVERY_VARIABLES)]
        marks += [label for label in labels if label.startswith(_DISCOVERY_LABELS)]
        others = [client for client in clients if client is not service]
        if marks and not others and (nodes := _nodes_of_other_clients(stack, cluster, service)):
            reason = f"another program finds {service.key} by {min(marks)} only on its own node"
            yield Tie((service,), reason, nodes)
        for client in others:
            is_one_host = not any(is_for_several_hosts(item.spec) for item in (client, service))
            if (marks and not is_global(client.spec)) or (labels and is_one_host):
                reason = f"{client.key} finds {service.key} only on its own node"
                yield Tie((client, service), reason)


def _nodes_of_other_clients(
    stack: Stack, cluster: ClusterState, service: StackService
) -> frozenset[str]:
    """Return the nodes on which a program outside the project probably looks for a service.

    Without a known program, that is this node, unless the file says where the service runs.
    """
    nodes = set()
    for other in cluster.services.values():
        if stack_of(other.spec) != stack.name and _engine_socket(other.spec):
            allowed = cluster.allowed_nodes(other.spec)
            if len(allowed) == 1:
                nodes |= allowed
    if nodes or is_for_several_hosts(service.spec):
        return frozenset(nodes)
    return frozenset(cluster.pin_of(service.name) or {cluster.node_id})


def _engine_socket(spec: ServiceSpec) -> str:
    return next((path for path in host_paths(spec) if path.endswith(_ENGINE_SOCKETS)), "")
