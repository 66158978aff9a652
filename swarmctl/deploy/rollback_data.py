"""Adapts the specs of an earlier release to what a rollback keeps: the data and the secrets."""

from __future__ import annotations

from collections.abc import Sequence

from swarm.api.docker.swarmkit.specs_pb2 import SecretReference, ServiceSpec
from swarm.api.overswarm.v1.releases_pb2 import Release
from swarm.contract import STICKY_LABEL
from swarm.docker.file_archive import is_archive
from swarm.settings.compose import FIRST_NODE, PINNED_NODE
from swarm.settings.label_values import is_on
from swarmctl.deploy.changes import changed_settings
from swarmctl.deploy.data import local_data, may_leave_data, named_volumes
from swarmctl.deploy.files import latest_version, used_files
from swarmctl.deploy.model import ClusterState, FileName, Report, StackService
from swarmctl.deploy.pins import move_pin, pin, pinned_node, remove_first_pin
from swarmctl.deploy.releases import unproven_services
from swarmctl.deploy.specs import copy_of, is_global, labels_of, stack_of
from swarmctl.deploy.volume_copies import (
    copies_with_data,
    docker_nodes,
    refuse_for_silence,
    silent_nodes,
)
from swarmctl.text import listed


def keep_with_data(service: StackService, cluster: ClusterState, report: Report) -> None:
    """Keep a service on the nodes that have its data now, wherever the release had placed it."""
    spec = service.spec
    remove_first_pin(spec)
    nodes = cluster.homes.get(service.name, set()) & cluster.nodes.keys()
    deployed = cluster.services.get(service.name)
    if deployed is not None:
        present = local_data(deployed.spec)
        if is_on(labels_of(deployed.spec), STICKY_LABEL) and nodes:  # Or it would lose its homes.
            labels_of(spec)[STICKY_LABEL] = labels_of(deployed.spec)[STICKY_LABEL]
        if (node_id := pinned_node(deployed.spec)) and (present or pinned_node(spec)):
            move_pin(spec, node_id)
        if present and not (nodes or is_global(spec) or may_leave_data(deployed.spec)):
            nodes = cluster.running_on(service.name) & cluster.nodes.keys()
        for source in sorted(present.keys() - local_data(spec).keys()):
            service.notes.append(f"no longer writes to {source}, which keeps its data")
    if nodes - cluster.allowed_nodes(spec):
        _take_constraints(spec, deployed.spec if deployed else ServiceSpec())
        service.not_restored.append(f"stays with its data on {cluster.hostnames(nodes)}")
    if (node_id := pinned_node(spec)) and node_id not in cluster.nodes:
        report.refuse(
            f"it was pinned to node {node_id}, which has left the swarm: deploy that version from"
            " its source"
        )
    else:
        _return_to_volumes(service, cluster, report)


def _take_constraints(spec: ServiceSpec, other: ServiceSpec) -> None:
    spec.task.placement.constraints[:] = other.task.placement.constraints
    for label in (FIRST_NODE, PINNED_NODE):
        labels_of(spec).pop(label, None)
        if label in labels_of(other):
            labels_of(spec)[label] = labels_of(other)[label]


def _return_to_volumes(service: StackService, cluster: ClusterState, report: Report) -> None:
    """Start a service on the node that has the volumes that it gets back, or refuse it."""
    spec = service.spec
    deployed = cluster.services.get(service.name)
    volumes = named_volumes(spec) - (named_volumes(deployed.spec) if deployed else set())
    if not volumes or not spec.replicated.replicas:
        return
    allowed = cluster.allowed_nodes(spec)
    bound = {pinned_node(spec)} - {""} or cluster.homes.get(service.name, set())
    if bound & docker_nodes(cluster):
        return
    is_at_home = bound and all(bound <= cluster.holders(volume) for volume in volumes)
    silent = silent_nodes(stack_of(spec) or "", cluster)
    copies = {it: copies_with_data(cluster, it) or cluster.holders(it) for it in sorted(volumes)}
    holders = set().union(*copies.values())
    advice = "or deploy that version from its source"
    if silent and not is_at_home:
        refuse_for_silence(report, cluster, silent)
    elif missing := [volume for volume, nodes in copies.items() if not nodes]:
        report.refuse(f"no node has its data in {listed(missing)}: restore it, {advice}")
    elif bound:
        if elsewhere := [volume for volume, nodes in copies.items() if nodes.isdisjoint(bound)]:
            report.refuse(
                f"it runs on {cluster.hostnames(bound)}, which lacks its data in"
                f" {listed(elsewhere)}: copy that there, {advice}"
            )
    elif len(holders) == 1 and holders <= allowed:
        pin(spec, min(holders), is_temporary=is_on(labels_of(spec), STICKY_LABEL))
        service.notes.append(f"returns to its data on {cluster.hostnames(holders)}")
    elif not holders >= allowed:
        report.refuse(
            f"it is not clear which node has its data in {listed(volumes)}: remove the wrong"
            f" copies, {advice}"
        )


def keep_secrets(service: StackService, cluster: ClusterState, releases: Sequence[Release]) -> None:
    """Give a service the current contents of its secrets, unless only those have made it fail."""
    released = copy_of(service.spec)
    deployed = cluster.services.get(service.name)
    in_use = {file for other in cluster.services.values() for file in used_files(other.spec)}
    mounted = _secrets_by_target(deployed.spec) if deployed else {}
    for secret in _own_secrets(service.spec):
        name = mounted.get(secret.file.name, secret.secret_name)
        name = latest_version(name, releases, in_use)
        if FileName("secret", name) not in in_use:
            name = latest_version(name, releases, cluster.files)
        secret.secret_name = name
    if not (kept := _changed_secrets(service.spec, released)):
        return
    has_failed = service.name in unproven_services(cluster, releases)
    if deployed and has_failed and not changed_settings(service.spec, deployed.spec, cluster):
        failing = copy_of(service.spec)
        working = _secrets_by_target(deployed.previous_spec)
        for secret in _own_secrets(service.spec):
            name = working.get(secret.file.name, secret.secret_name)
            if FileName("secret", name) in cluster.files:
                secret.secret_name = name
        if undone := _changed_secrets(service.spec, failing):
            service.notes.append(
                f"gets the previous contents of {undone}: the new ones have never worked"
            )
            return
    service.not_restored.append(f"keeps the current contents of {kept}")


def _own_secrets(spec: ServiceSpec) -> list[SecretReference]:
    """Return a service's secrets, without the files that travel with its releases."""
    return [secret for secret in spec.task.container.secrets if not is_archive(secret.file)]


def _secrets_by_target(spec: ServiceSpec) -> dict[str, str]:
    return {secret.file.name: secret.secret_name for secret in _own_secrets(spec)}


def _changed_secrets(spec: ServiceSpec, other: ServiceSpec) -> str:
    """Name the secrets in which two specs differ, or return an empty string."""
    theirs = _secrets_by_target(other)
    targets = [key for key, name in _secrets_by_target(spec).items() if theirs.get(key) != name]
    noun = "secret" if len(targets) == 1 else "secrets"
    return f"the {noun} {listed(targets)}" if targets else ""
