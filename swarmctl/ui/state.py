"""Converts the cluster's state to the JSON objects that the web page displays."""

from __future__ import annotations

import re
from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import combinations
from typing import Any, Final, TypeAlias

from swarm.contract import ENCRYPTED_OPTION, SHORT_ID
from swarm.model import (
    Network,
    NetworkAttachment,
    Node,
    NodeRole,
    NodeState,
    PublishMode,
    Reachability,
    Service,
    Task,
    TaskState,
)
from swarm.presence import meaning_of
from swarm.scheduler import ClusterState
from swarm.settings.network_options import is_bridged
from swarm.settings.policy import ALLOW, OUTBOUND, STACK_LABEL, Mode, mode_of
from swarm.util.durations import SECOND
from swarm.util.port_ranges import show_ranges
from swarmctl.diagnose.health.cluster_facts import ClusterFacts
from swarmctl.diagnose.paths.encryption import FORMATS
from swarmctl.ui.service_details import details_of, task_name

Json: TypeAlias = dict[str, Any]


_NODE_STATES: Final = {
    NodeState.READY: "ready",
    NodeState.DOWN: "down",
    NodeState.DISCONNECTED: "disconnected",
    NodeState.UNKNOWN: "unknown",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerReport:
    """One node's measurements of its tunnel to another node.

    Attributes:
        address: tunnel address of the other node.
        silent: it does not answer probes.
        rate: bytes per second received from it.
        encryption: the format of encrypted packets; empty without a shared encrypted network.
        encrypted_silent: it answers only unencrypted probes.
    """

    address: str
    silent: bool = False
    rate: float = 0.0
    encryption: str = ""
    encrypted_silent: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeReport:
    """A node's response to a status query.

    Attributes:
        error: why it did not answer.
        containers: names by ID.
        peers: the nodes with which it shares a network.
    """

    error: str = ""
    containers: Mapping[str, str] = field(default_factory=dict)
    peers: tuple[PeerReport, ...] = ()


def describe(cluster: ClusterState, facts: ClusterFacts, reports: Mapping[str, NodeReport]) -> Json:
    """Return the cluster's hosts, networks, services, containers and paths as JSON, by ID."""
    nodes = facts.nodes.values()
    ingress = {network.id for network in cluster.networks.values() if network.spec.ingress}
    return {
        "hosts": {node.id: _host(node, reports.get(node.id)) for node in nodes},
        "networks": {
            network.id: _network(network)
            for network in cluster.networks.values()
            if network.id not in ingress
        },
        "services": {
            service.id: _service(service, facts, ingress) | details_of(facts, service)
            for service in cluster.services.values()
        },
        "containers": _containers(_shown_tasks(cluster.tasks.values(), facts), reports.values()),
        "paths": _paths(nodes, reports),
    }


def _host(node: Node, report: NodeReport | None) -> Json:
    description = node.description
    status = node.manager_status
    if status is not None and status.leader:
        role = "leader"
    elif node.role is NodeRole.MANAGER:
        role = "manager"
    else:
        role = "worker"
    host = {
        "name": description.hostname if description else node.id[:SHORT_ID],
        "address": node.status.addr,
        "role": role,
        "state": _NODE_STATES[node.status.state],
    }
    if status is not None and status.reachability is Reachability.UNREACHABLE:
        host["state"] = "unreachable"
    if node.status.state is NodeState.DISCONNECTED and node.status.message:
        host["message"] = node.status.message
    if zone := node.spec.annotations.labels.get("zone"):
        host["zone"] = zone
    if report is not None and report.error:
        host["note"] = report.error
    return host


def _network(network: Network) -> Json:
    configs = network.ipam.configs if network.ipam else ()
    driver = network.spec.driver_config
    options = driver.options if driver else {}
    mode = mode_of(network.spec.annotations.labels)
    policy: Json = {} if mode is Mode.OPEN else {"policy": str(mode)}
    return policy | {
        "name": network.spec.annotations.name,
        "subnets": [config.subnet for config in configs],
        "encrypted": ENCRYPTED_OPTION in options,
        "bridged": is_bridged(options),
        "created": (network.meta.created_at or 0) / 1e9,
    }


def _service(service: Service, facts: ClusterFacts, ingress: Container[str]) -> Json:
    spec = service.spec
    tasks = facts.tasks_of(service)
    ports = service.endpoint.ports if service.endpoint else ()
    virtual_ips = service.endpoint.virtual_ips if service.endpoint else ()
    running, wanted = facts.count_tasks(service)
    summary: Json = {
        "name": spec.annotations.name,
        "wanted": wanted,
        "running": running,
        "ports": show_ranges(
            (port.published_port, port.protocol.name.lower())
            for port in ports
            if port.publish_mode is PublishMode.INGRESS
        ),
        "addresses": {
            vip.network_id: _without_prefix(vip.addr)
            for vip in virtual_ips
            if vip.addr and vip.network_id not in ingress
        },
    }
    if service.stopped:
        summary["stopped"] = True
    if stack := spec.annotations.labels.get(STACK_LABEL):
        summary["stack"] = stack
    for key, label in (("allow", ALLOW), ("outbound", OUTBOUND)):
        if label in spec.annotations.labels:
            lines = map(str.strip, re.split(r"[;\n]", spec.annotations.labels[label]))
            summary[key] = [line for line in lines if line not in {"", "none"}]
    # A crash-looping service briefly has all of its replicas after each restart, so its error is
    # shown until its spec changes.
    is_complete = summary["running"] >= wanted
    errors = [
        task
        for task in tasks
        if task.status.err and task.status.timestamp and (not is_complete or task.spec == spec.task)
    ]
    if errors and not service.stopped:
        last = max(errors, key=lambda task: task.status.timestamp or 0)
        summary["error"] = last.status.err
        summary["failed"] = {
            "task": last.id,
            "host": last.node_id,
            "time": (last.status.timestamp or 0) // SECOND,
        }
    return summary


def _shown_tasks(tasks: Iterable[Task], facts: ClusterFacts) -> list[Task]:
    """Leave out the service tasks on nodes that are down, because their state is unknown."""
    down = {node.id for node in facts.nodes.values() if not meaning_of(node).runs_tasks}
    return [task for task in tasks if not (task.service_id and task.node_id in down)]


def _containers(tasks: list[Task], reports: Iterable[NodeReport]) -> Json:
    """Return service tasks by task ID, and standalone containers by container ID.

    A standalone container has one attachment task per network, and these are merged.
    """
    names: dict[str, str] = {}
    for report in reports:
        names.update(report.containers)
    failures = _last_failures(tasks)
    containers: Json = {}
    for task in tasks:
        is_over = task.desired_state > TaskState.RUNNING or task.status.state is TaskState.COMPLETE
        if is_over or not task.node_id:
            continue
        container = _container(task, names)
        failure = failures.get(_slot(task))
        is_starting = task.status.state < TaskState.RUNNING
        if is_starting and failure is not None and failure.spec == task.spec:
            container |= {"state": "failing", "error": failure.status.err}
        key = _attached_container(task) or task.id
        if key in containers:
            containers[key]["addresses"] |= container["addresses"]
        else:
            containers[key] = container
    return containers


def _last_failures(tasks: Iterable[Task]) -> dict[tuple[str, int | str], Task]:
    """Return the task that ended last in each slot, if it has failed."""
    ended = [task for task in tasks if task.service_id and task.status.state > TaskState.RUNNING]
    ended.sort(key=lambda task: task.status.timestamp or 0)
    last = {_slot(task): task for task in ended}
    failed = {TaskState.FAILED, TaskState.REJECTED}
    return {slot: task for slot, task in last.items() if task.status.state in failed}


def _slot(task: Task) -> tuple[str, int | str]:
    return task.service_id, task.slot or task.node_id


def _attached_container(task: Task) -> str:
    """Return the container ID of a network attachment task, or "" for any other task.

    Docker asks for addresses before it names the container, so the spec may hold a placeholder.
    """
    if task.spec.attachment is None:
        return ""
    reported = task.status.container
    if reported is not None and reported.container_id:
        return reported.container_id
    return task.spec.attachment.container_id


def _container(task: Task, names: Mapping[str, str]) -> Json:
    if task.spec.attachment is not None:
        container_id = _attached_container(task)
        name = names.get(container_id, container_id[:SHORT_ID])
    else:
        name = task_name(task)
    container = {
        "name": name or task.id[:SHORT_ID],
        "host": task.node_id,
        "state": task.status.state.name.lower(),
        "addresses": _addresses(task.networks),
    }
    if task.service_id:
        container["service"] = task.service_id
    if task.status.err:
        container["error"] = task.status.err
    return container


def _addresses(attachments: Iterable[NetworkAttachment]) -> Json:
    return {
        attachment.network.id: _without_prefix(attachment.addresses[0])
        for attachment in attachments
        if attachment.addresses and not attachment.network.spec.ingress
    }


def _without_prefix(address: str) -> str:
    return address.partition("/")[0]


def _paths(nodes: Iterable[Node], reports: Mapping[str, NodeReport]) -> Json:
    """Return the paths between nodes that share a network.

    A path counts as broken if either direction fails.
    """
    by_address = {
        node.status.addr: node.id for node in nodes if node.status.state is not NodeState.DOWN
    }
    seen: dict[tuple[str, str], PeerReport] = {}
    for node_id, report in reports.items():
        for peer in report.peers:
            if peer.address in by_address:
                seen[node_id, by_address[peer.address]] = peer
    node_ids: set[str] = set()
    for pair in seen:
        node_ids.update(pair)
    paths: Json = {}
    for one, other in combinations(sorted(node_ids), 2):
        both = [seen[pair] for pair in ((one, other), (other, one)) if pair in seen]
        if not both:
            continue
        rate = round(sum(peer.rate for peer in both))
        path: Json = {"hosts": [one, other], "state": "open", "rate": rate}
        encryption = max(peer.encryption for peer in both)
        if encryption:
            path["encryption"] = FORMATS.get(encryption, encryption)
        # Docker engines do not answer probes.
        answering = all(end in reports and not reports[end].error for end in (one, other))
        if answering and any(peer.silent for peer in both):
            path["state"] = "cut"
        elif answering and any(peer.encrypted_silent for peer in both):
            path.update(state="cut", only_encrypted=True)
        paths[f"{one} {other}"] = path
    return paths
