"""Checks a stack against what already exists, so that a deployment fails before it begins."""

from __future__ import annotations

from swarm.api.docker.swarmkit import types_pb2
from swarm.api.docker.swarmkit.specs_pb2 import NetworkSpec, ServiceSpec
from swarm.contract import STICKY_LABEL
from swarm.settings import devices
from swarm.settings.label_values import boolean_of
from swarm.settings.local_data import is_data
from swarm.settings.policy import STACK_LABEL
from swarmctl.deploy.files import KINDS
from swarmctl.deploy.model import (
    PROJECT_LABEL,
    ClusterState,
    FileName,
    Project,
    Report,
    Stack,
    StackService,
)
from swarmctl.deploy.networks import PREDEFINED
from swarmctl.deploy.placement import local_data, may_run_on
from swarmctl.deploy.ports import port_key
from swarmctl.deploy.specs import is_job, labels_of, mode_of, mounts_of, stack_of
from swarmctl.policy.findings import Fault, Specs
from swarmctl.text import listed


def check_conflicts(project: Project, stack: Stack, cluster: ClusterState) -> None:
    """Add to the stack's report whatever in the cluster stands in its way."""
    if not _check_plain_compose(stack, cluster):
        _check_writers(stack, cluster)
        for name, network in stack.networks.items():
            _check_network(network, cluster, stack.report.about(f"network {name}"))
    _check_external(project, cluster, stack.report)
    _check_ports(stack, cluster)
    _check_policy(stack, cluster)
    for service in stack.services.values():
        report = stack.report.about(f"service {service.key}")
        _check_constraints(service, cluster, report)
        _check_devices(service, cluster, report)
        if service.name in cluster.services:
            _check_replacement(service.spec, cluster.services[service.name].spec, report)
        else:
            _check_external_volumes(project, service, cluster, report)


def _check_plain_compose(stack: Stack, cluster: ClusterState) -> bool:
    """Refuse a project that has containers under Compose, and return whether it has.

    Stopped containers count too, because their restart policy can start them after a reboot.
    """
    names = []
    for container in cluster.containers:
        labels = container.labels
        # The project's label alone proves nothing: images that Compose has built carry it.
        if labels.get(PROJECT_LABEL) == stack.name and "com.docker.compose.config-hash" in labels:
            names.append(container.name)
    if names:
        stack.report.refuse(
            f"project {stack.name} already exists here under plain Compose ({listed(names)}): run"
            f" 'docker compose -p {stack.name} down' without --volumes, and deploy again. Its named"
            " volumes are then reused; copy any data out of anonymous volumes first"
        )
    return bool(names)


def _check_writers(stack: Stack, cluster: ClusterState) -> None:
    """Refuse to add a writer to data that a container or a leftover service writes to."""
    writers = {}
    for container in cluster.containers:
        if container.is_running:
            for source in container.written:
                writers[source] = (f"container {container.name}", f"docker stop {container.name}")
    for name, deployed in cluster.stack_services(stack.name).items():
        if name not in stack.services and cluster.running_on(name):
            for source in local_data(deployed.spec):
                writers[source] = (f"service {name}", f"swarm service scale {name}=0")
    for service in stack.services.values():
        sources = _written(service.spec)
        is_known_job = is_job(service.spec) and service.name in cluster.services
        if is_known_job or cluster.running_on(service.name):
            sources -= _written(cluster.services[service.name].spec)
        for source in sorted(sources & writers.keys()):
            writer, command = writers[source]
            stack.report.refuse(
                f"service {service.key} would write to {source} while {writer} does:"
                f" run '{command}' first"
            )


def _written(spec: ServiceSpec) -> set[str]:
    return {mount.source for mount in mounts_of(spec) if is_data(mount)}


def _check_network(wanted: NetworkSpec, cluster: ClusterState, report: Report) -> None:
    name = wanted.annotations.name
    if name not in cluster.networks:
        if name in cluster.local_networks:
            report.refuse(f"this node has a local one of that name: run 'docker network rm {name}'")
        return
    spec = cluster.networks[name].spec
    labels = {item for item in wanted.annotations.labels.items() if item[0] != STACK_LABEL}
    differs = {
        "internal": wanted.internal != spec.internal,
        "attachable": wanted.attachable != spec.attachable,
        "enable_ipv6": wanted.ipv6_enabled != spec.ipv6_enabled,
        "labels": not labels.issubset(spec.annotations.labels.items()),
        "ipam": not _subnets(wanted) <= _subnets(spec),
    }
    for option, value in sorted(wanted.driver_config.options.items()):
        differs[option] = spec.driver_config.options.get(option) != value
    advice = "give the network another name, so that a new one is created"
    for setting in filter(differs.get, differs):
        if setting in {"internal", "encrypted"}:
            report.refuse(f"{setting} cannot change on an existing network: {advice}")
        else:
            report.warn(f"the change of {setting} is ignored: {advice}")


def _subnets(network: NetworkSpec) -> set[str]:
    return {pool.subnet for pool in network.ipam.configs if pool.subnet}


def _external(project: Project, kind: str) -> list[str]:
    definitions = project.config.get(f"{kind}s", {}).values()
    return [definition["name"] for definition in definitions if definition.get("external")]


def _check_external(project: Project, cluster: ClusterState, report: Report) -> None:
    for name in _external(project, "network"):
        if name in cluster.networks or name in PREDEFINED:
            continue
        advice = f"run 'swarm network create --attachable {name}'"
        if name in cluster.local_networks:
            advice = f"remove this node's local network of that name, and {advice}"
        report.refuse(f"the swarm lacks the external network {name}: {advice}")
    for kind in KINDS:
        for name in _external(project, kind):
            if FileName(kind, name) not in cluster.files:
                advice = f"run 'swarm {kind} create {name} FILE'"
                report.refuse(f"the swarm lacks the external {kind} {name}: {advice}")


def _check_external_volumes(
    project: Project, service: StackService, cluster: ClusterState, report: Report
) -> None:
    """Refuse a missing external volume, in whose place a node would create an empty one."""
    if service.name in cluster.homes or _has_own_constraints(project, service):
        return
    missing = set(_external(project, "volume")) - cluster.volumes.keys()
    for mount in mounts_of(service.spec):
        if mount.source in missing:
            report.refuse(
                f"this node lacks the external volume {mount.source}: create it, or add a"
                " constraint for the node that has it"
            )


def _has_own_constraints(project: Project, service: StackService) -> bool:
    deploy = project.services[service.key].get("deploy", {})
    return bool(deploy.get("placement", {}).get("constraints"))


def _mesh_ports(spec: ServiceSpec) -> list[str]:
    keys = []
    for port in spec.endpoint.ports:
        if port.published_port and port.publish_mode == types_pb2.PUBLISH_MODE_INGRESS:
            keys.append(port_key(port))
    return keys


def _check_ports(stack: Stack, cluster: ClusterState) -> None:
    owners: dict[str, str] = {}
    for name, deployed in cluster.services.items():
        owners.update(dict.fromkeys(_mesh_ports(deployed.spec), name))
    for service in stack.services.values():
        for port in _mesh_ports(service.spec):
            owner = owners.setdefault(port, service.name)
            if owner != service.name:
                stack.report.refuse(
                    f"service {service.key}: {owner} already publishes port {port}: choose another"
                    " port, or remove it from that service first"
                )


def _check_policy(stack: Stack, cluster: ClusterState) -> None:
    """Report what ``swarm policy check`` would find, including invalid labels."""
    existing = Specs(
        (service.spec for service in cluster.services.values()),
        {network.id: network.spec for network in cluster.networks.values()},
    )
    services = [service.spec for service in stack.services.values()]
    for finding in existing.of_stack(Specs(services, stack.networks)):
        if finding.fault in {Fault.INVALID, Fault.UNCHANGED}:
            stack.report.refuse(str(finding))
        else:
            stack.report.warn(str(finding))


def _check_constraints(service: StackService, cluster: ClusterState, report: Report) -> None:
    """Report constraints that leave a service no node. It is an error if that stops its tasks."""
    allowed = {node.id for node in cluster.nodes.values() if may_run_on(service.spec, node)}
    evicted_from = cluster.running_on(service.name) - allowed
    excluded_homes = evicted_from & cluster.homes.get(service.name, set())
    if not allowed:
        constraints = listed(service.spec.task.placement.constraints)
        problem = f"no node meets its constraints ({constraints})"
        if evicted_from:
            report.refuse(f"{problem}, so it would stop: change them")
        else:
            report.warn(f"it cannot start yet, because {problem}")
    elif excluded_homes and boolean_of(labels_of(service.spec), STICKY_LABEL):
        report.refuse(
            f"its data is on {listed(map(cluster.hostname, excluded_homes))}, which its constraints"
            " exclude: change them, or move the data and run 'swarm service release --to'"
        )


def _check_devices(service: StackService, cluster: ClusterState, report: Report) -> None:
    access = devices.parse_lenient(labels_of(service.spec))
    if access == devices.NONE:
        return
    refusals = []
    for node in cluster.nodes.values():
        if node.description and node.description.engine and may_run_on(service.spec, node):
            labels = node.description.engine.labels
            offered = labels.get(devices.DEVICES, "").split(",")
            reason = access.why_refused(offered, privileged=devices.PRIVILEGED in labels)
            if not reason:
                return
            refusals.append(f"{cluster.hostname(node.id)} {reason}")
    if refusals:
        report.warn(f"it cannot start yet, because node {min(refusals)}")


def _check_replacement(spec: ServiceSpec, deployed: ServiceSpec, report: Report) -> None:
    name = spec.annotations.name
    if stack_of(deployed) != stack_of(spec):
        report.refuse(f"{name} exists outside this project: remove it, or use --project-name")
    elif mode_of(deployed) != mode_of(spec):
        report.refuse(
            f"its mode cannot change from {mode_of(deployed)} to {mode_of(spec)}:"
            f" run 'swarm service rm {name}' first"
        )
    for label in sorted(set(labels_of(deployed)) - set(labels_of(spec))):
        if label.startswith("overswarm."):
            report.warn(f"it loses the label {label}, which the file does not set")
