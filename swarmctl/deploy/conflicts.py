"""Checks a stack against what already exists, so that a deployment fails before it begins."""

from __future__ import annotations

from itertools import islice

from swarm.api.docker.swarmkit.specs_pb2 import NetworkSpec, ServiceSpec
from swarm.contract import STICKY_LABEL
from swarm.settings import addressing, compose, devices
from swarm.settings.kept_restrictions import FROM_FILE, family_of
from swarm.settings.label_values import boolean_of
from swarm.settings.local_data import is_data
from swarm.settings.policy import STACK_LABEL
from swarm.settings.shared_mounts import is_shared
from swarm.storage import sharing_advice, storage_of
from swarm.util.ip import IPAddress
from swarmctl.deploy.data import has_image_data, local_data
from swarmctl.deploy.external_volumes import check_external_volumes
from swarmctl.deploy.files import KINDS
from swarmctl.deploy.model import ClusterState, FileName, Project, Report, Stack, StackService
from swarmctl.deploy.networks import PREDEFINED
from swarmctl.deploy.port_conflicts import check_closed_ports, check_ports
from swarmctl.deploy.specs import is_job, labels_of, may_run_on, mode_of, mounts_of, stack_of
from swarmctl.text import listed
from swarmctl.warnings.policy import Fault, Specs


def check_conflicts(project: Project, stack: Stack, cluster: ClusterState) -> None:
    """Add to the stack's report whatever in the cluster stands in its way."""
    _replace_orphans(stack, cluster)
    _check_writers(stack, cluster)
    for name, network in stack.networks.items():
        _check_network(network, cluster, stack.report.about(f"network {name}"))
    _check_external(project, cluster, stack.report)
    check_ports(stack, cluster)
    check_closed_ports(stack, cluster)
    _check_policy(stack, cluster)
    for service in stack.services.values():
        report = stack.report.about(f"service {service.key}")
        _check_constraints(service, cluster, report)
        _check_devices(service, cluster, report)
        if service.name in cluster.services:
            _check_replacement(service.spec, cluster.services[service.name].spec, report)
        check_external_volumes(project, service, cluster, report)


def check_restored(stack: Stack, cluster: ClusterState) -> None:
    """Report what has taken the data or the ports of an earlier release since."""
    _replace_orphans(stack, cluster)
    _check_writers(stack, cluster)
    check_ports(stack, cluster)


def _replace_orphans(stack: Stack, cluster: ClusterState) -> None:
    """Have ``--prune`` remove a service before another takes over its data or fixed address."""
    for name in stack.orphans(cluster) if stack.prunes else ():
        orphan = cluster.services[name].spec
        for service in stack.services.values():
            shares_data = local_data(orphan).keys() & _newly_written(service, cluster)
            if shares_data or _fixed_addresses(orphan) & _fixed_addresses(service.spec):
                service.replaces.add(name)


def _fixed_addresses(spec: ServiceSpec) -> set[IPAddress]:
    slots = addressing.parse_lenient(labels_of(spec)).slots
    return {address for addresses in slots.values() for address in addresses}


def _check_writers(stack: Stack, cluster: ClusterState) -> None:
    """Refuse to add a writer beside a container or a leftover service.

    The managers judge other projects' services, but know neither containers nor the project's file.
    """
    local: dict[str, tuple[str, str]] = {}
    for container in cluster.containers:
        if container.is_running:
            advice = f"run 'docker stop {container.name}' on the manager first"
            local |= dict.fromkeys(container.written, (f"container {container.name}", advice))
    orphans: dict[str, tuple[str, str]] = {}
    for name in () if stack.prunes else stack.orphans(cluster):
        if cluster.is_writing(name):
            advice = f"use --prune, or run 'swarm service scale {name}=0' first"
            data = local_data(cluster.services[name].spec)
            orphans |= dict.fromkeys(data, (f"service {name}", advice))
    for service in stack.services.values():
        writers = _remote_writers(cluster, service.data_nodes) | orphans
        if cluster.node_id in cluster.allowed_nodes(service.spec):
            writers |= local
        sources = _newly_written(service, cluster) & writers.keys()
        for mount in mounts_of(service.spec):
            if mount.source in sources and not is_shared(labels_of(service.spec), mount.target):
                writer, advice = writers[mount.source]
                for storage in islice(storage_of(mount), 1):
                    stack.report.refuse(
                        f"service {service.key} would write to {mount.source} while {writer} does:"
                        f" {advice}; {sharing_advice(storage)} (deploy.labels)"
                    )


def _remote_writers(cluster: ClusterState, node_ids: set[str]) -> dict[str, tuple[str, str]]:
    """Map each volume on the given nodes to a container that writes to it, and a remedy."""
    writers = {}
    for node_id in node_ids & cluster.inventories.keys():
        for volume in cluster.inventories[node_id].volumes:
            for name in volume.writers:
                writer = f"container {name} on {cluster.hostname(node_id)}"
                writers[volume.name] = (writer, f"run 'docker stop {name}' there first")
    return writers


def _newly_written(service: StackService, cluster: ClusterState) -> set[str]:
    sources = _written(service.spec)
    is_known_job = is_job(service.spec) and service.name in cluster.services
    if is_known_job or cluster.is_writing(service.name):
        sources -= _written(cluster.services[service.name].spec)
    return sources


def _written(spec: ServiceSpec) -> set[str]:
    return {mount.source for mount in mounts_of(spec) if is_data(mount)}


def _check_network(wanted: NetworkSpec, cluster: ClusterState, report: Report) -> None:
    name = wanted.annotations.name
    if name not in cluster.networks:
        if name in cluster.local_networks:
            report.refuse(
                f"the manager has a local one of that name: run 'docker network rm {name}' there"
            )
        return
    spec = cluster.networks[name].spec
    labels = {item for item in wanted.annotations.labels.items() if item[0] != STACK_LABEL}
    differs = {
        "internal": wanted.internal != spec.internal,
        "attachable": wanted.attachable != spec.attachable,
        "enable_ipv6": wanted.ipv6_enabled != spec.ipv6_enabled,
        "labels": not labels.issubset(spec.annotations.labels.items()),
        "ipam": not _pool_settings(wanted) <= _pool_settings(spec),
    }
    for option, value in sorted(wanted.driver_config.options.items()):
        differs[option] = spec.driver_config.options.get(option) != value
    advice = "give the network another name, so that a new one is created"
    for setting in filter(differs.get, differs):
        if setting in {"internal", "encrypted"}:
            report.refuse(f"{setting} cannot change on an existing network: {advice}")
        else:
            report.warn(f"the change of {setting} is ignored: {advice}")


def _pool_settings(network: NetworkSpec) -> set[str]:
    pools = network.ipam.configs
    return {text for pool in pools for text in (pool.subnet, pool.range, pool.gateway) if text}


def _external(project: Project, kind: str) -> list[str]:
    definitions = project.config.get(f"{kind}s", {}).values()
    return [definition["name"] for definition in definitions if definition.get("external")]


def _check_external(project: Project, cluster: ClusterState, report: Report) -> None:
    for key, network in project.config.get("networks", {}).items():
        name = project.network_name(key)
        if not network.get("external") or name in cluster.networks or name in PREDEFINED:
            continue
        advice = f"run 'swarm network create --attachable {name}'"
        if name in cluster.local_networks:
            advice = f"remove this node's local network of that name, and {advice}"
        report.refuse(f"the swarm lacks the external network {network['name']}: {advice}")
    for kind in KINDS:
        for name in _external(project, kind):
            if FileName(kind, name) not in cluster.files:
                advice = f"run 'swarm {kind} create {name} FILE'"
                report.refuse(f"the swarm lacks the external {kind} {name}: {advice}")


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
    allowed = cluster.allowed_nodes(service.spec)
    evicted_from = cluster.running_on(service.name) - allowed
    slots = range(max(service.spec.replicated.replicas, 1) + 1)
    homes = cluster.home_slots.get(service.name, {})
    with_data = {node for slot, node in homes.items() if slot in slots} & service.data_nodes
    excluded_homes = evicted_from & cluster.homes.get(service.name, set())
    excluded_homes |= (with_data & cluster.nodes.keys()) - allowed
    if not allowed:
        constraints = listed(service.spec.task.placement.constraints)
        problem = f"no node meets its constraints ({constraints})"
        if evicted_from:
            report.refuse(f"{problem}, so it would stop: change them")
        else:
            report.warn(f"it cannot start yet, because {problem}")
    elif (
        excluded_homes
        and not service.new_home
        and (
            boolean_of(labels_of(service.spec), STICKY_LABEL)
            or has_image_data(service.spec, cluster)
        )
    ):
        way = "move the data and run 'swarm service release --to'"
        if service.name not in cluster.services:
            way = "deploy it there once more, and then " + way
        report.refuse(
            f"its data is on {listed(map(cluster.hostname, excluded_homes))}, which its constraints"
            f" exclude: change them, or {way}"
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
        if family_of(label, labels_of(deployed)[label]):
            continue  # The file has set this restriction, and has dropped it.
        if label.startswith("overswarm.") and label not in {
            FROM_FILE,
            compose.CONTAINER_NAME,
            compose.DIRECTORY,
            compose.FIRST_NODE,
            compose.MAY_FINISH,
        }:
            report.warn(f"it loses the label {label}, which the file does not set")
