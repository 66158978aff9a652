"""Adds, updates and removes the nodes of the cluster.

Source: SwarmKit ``manager/controlapi/node.go`` and ``manager/dispatcher/dispatcher.go``.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping
from dataclasses import replace
from typing import Final

import structlog

from manager.cluster.addresses import assign_load_balancer
from manager.cluster.cluster import refuse_certificate
from manager.cluster.node_move import overrule
from manager.raft import MAX_VOTERS
from manager.store import Transaction
from swarm.contract import (
    AGENT_VERSION_LABEL,
    ENGINE_PROBLEM_LABEL,
    PROCESS_KIND,
    RUNTIME_PLUGIN,
)
from swarm.errors import ExhaustedError, PreconditionError
from swarm.model import (
    Certificate,
    EngineDescription,
    IssuanceState,
    IssuanceStatus,
    KeeperContact,
    ManagerStatus,
    Node,
    NodeAvailability,
    NodeDescription,
    NodeLease,
    NodeMembership,
    NodeRole,
    NodeSpec,
    NodeStatus,
    PluginDescription,
    Reachability,
    Task,
    TaskState,
)
from swarm.presence import MEANINGS, Presence, advance, presence_of, signal_of

TOO_MANY_MANAGERS: Final = (
    f"the swarm already has {MAX_VOTERS} managers; more would only slow down every write"
)

log = structlog.get_logger(__name__)


class QuorumError(PreconditionError):
    """A manager cannot leave, because the remaining ones would have no quorum."""


def issued_certificate(node_id: str, role: NodeRole, csr: bytes, certificate: bytes) -> Certificate:
    """Build the stored record of an issued certificate.

    Docker engines compare ``csr`` byte by byte with their own request.
    """
    return Certificate(
        role=role,
        csr=csr,
        status=IssuanceStatus(state=IssuanceState.ISSUED),
        certificate=certificate,
        cn=node_id,
    )


def create_node(tx: Transaction, certificate: Certificate, availability: NodeAvailability) -> Node:
    """Store a node that was issued its first certificate."""
    node = Node(
        id=certificate.cn,
        spec=NodeSpec(
            desired_role=certificate.role,
            membership=NodeMembership.ACCEPTED,
            availability=availability,
        ),
        certificate=certificate,
        role=certificate.role,
        vxlan_udp_port=tx.clusters.only().vxlan_udp_port,
    )
    tx.create(node)
    assign_ingress_address(tx, node.id)
    return node


def assign_ingress_address(tx: Transaction, node_id: str) -> None:
    """Give a node its load-balancer address on the ingress network.

    Only published ports need it, so a full ingress network does not keep nodes from joining. They
    get an address when they register again.
    """
    network = tx.networks.ingress()
    if network is not None:
        try:
            assign_load_balancer(tx, node_id, network)
        except ExhaustedError as error:
            log.warning("ingress.full", node=node_id, detail=str(error))


def register_node(
    tx: Transaction,
    node_id: str,
    description: NodeDescription,
    address: str,
    problem: str = "",
    *,
    clones: str = "",
    lease: NodeLease | None = None,
    keeper: KeeperContact | None = None,
) -> None:
    """Mark a node that has opened a session as ready. An unchanged node causes no write.

    A node that reports a problem is marked as disconnected: it keeps its tasks, and gets no new
    ones. ``clones`` is as in :func:`report_clones`.
    """
    node = tx.nodes.require(node_id)
    presence = Presence.STOPPED if lease else advance(presence_of(node), signal_of(problem))
    state = MEANINGS[presence].shown_as
    message = problem or _ready_message(description, clones)
    status = NodeStatus(
        state=state, message=message, addr=address, presence=presence, lease=lease, keeper=keeper
    )
    if node.status != status or node.description != description:
        tx.update(replace(node, description=description, status=status))
    assign_ingress_address(tx, node_id)


def report_clones(tx: Transaction, node_id: str, clones: str) -> None:
    """Set or clear the warning in a ready node's status that other hosts use its node ID."""
    node = tx.nodes.get(node_id)
    if node is not None and presence_of(node) is Presence.CONNECTED:
        set_presence(tx, node_id, Presence.CONNECTED, _ready_message(node.description, clones))


def _ready_message(description: NodeDescription | None, clones: str) -> str:
    return clones or engine_of(description).labels.get(ENGINE_PROBLEM_LABEL, "")


def set_presence(tx: Transaction, node_id: str, presence: Presence, message: str) -> None:
    """Change the presence of a node, unless it was removed."""
    node = tx.nodes.get(node_id)
    if node is not None:
        state = MEANINGS[presence].shown_as
        status = replace(node.status, state=state, message=message, presence=presence)
        tx.update(replace(node, status=status))


def set_lease(tx: Transaction, node_id: str, lease: NodeLease | None) -> None:
    """Change the stop lease of a node, unless the node was removed."""
    node = tx.nodes.get(node_id)
    if node is not None:
        tx.update(replace(node, status=replace(node.status, lease=lease)))


def set_keeper_answers(tx: Transaction, node_id: str, *, answers: bool) -> None:
    """Store whether the keeper of a node that is down answers, for ``is_down_with_keeper``."""
    set_lease(tx, node_id, NodeLease() if answers else None)


def update_node(
    tx: Transaction,
    node: Node,
    spec: NodeSpec,
    managers: Mapping[str, ManagerStatus],
    quorum: Callable[[int], int],
) -> None:
    """Replace the spec of a node; a change of role takes effect later."""
    if spec.desired_role is not node.spec.desired_role:
        if spec.desired_role is NodeRole.MANAGER:
            if not runs_own_agent(node.description):
                raise PreconditionError(
                    f"node {node.id} cannot become a manager: other engines do not support the"
                    " replication protocol of this swarm's managers"
                )
            if len(managers) >= MAX_VOTERS:
                raise PreconditionError(TOO_MANY_MANAGERS)
        elif node.id in managers:
            check_quorum_without(
                node.id, managers, quorum, "attempting to demote the last manager of the swarm"
            )
    tx.update(replace(node, spec=overrule(node.spec, spec)))


def remove_node(
    tx: Transaction, node_id: str, managers: Mapping[str, ManagerStatus], *, force: bool
) -> None:
    """Delete a node, end its tasks, revoke its certificate, and trigger a key rotation."""
    node = tx.nodes.require(node_id)
    if node_id in managers:
        raise PreconditionError(
            f"node {node_id} is a cluster manager and is a member of the raft cluster. "
            "It must be demoted to worker before removal"
        )
    if MEANINGS[presence_of(node)].has_session and not force:
        raise PreconditionError(f"node {node_id} is not down and can't be removed")
    cluster = refuse_certificate(tx.clusters.only(), node, tx.now)
    tx.update(replace(cluster, exposed_key_clock=cluster.encryption_key_lamport_clock))
    for task in tx.tasks.by_node(node_id):
        if not _has_slot_state(tx, task):
            tx.delete(task)
        elif task.status.state <= TaskState.RUNNING:
            status = replace(
                task.status,
                state=TaskState.ORPHANED,
                timestamp=tx.now,
                message="its node was removed",
            )
            tx.update(replace(task, status=status))
    tx.delete(node)


def _has_slot_state(tx: Transaction, task: Task) -> bool:
    """Return whether a task records restarts or job completion, and so must outlive its node."""
    if task.job_iteration is None:
        return bool(task.slot) and task.slot_state is not None
    service = tx.services.get(task.service_id)
    return bool(task.slot) or (service is not None and service.spec.replicated_job is not None)


def demote_lost_managers(tx: Transaction, managers: Container[str]) -> None:
    """Demote all managers that are not in the Raft group after disaster recovery."""
    for node in tx.nodes.all():
        if node.role is NodeRole.MANAGER and node.id not in managers:
            spec = replace(node.spec, desired_role=NodeRole.WORKER)
            tx.update(replace(node, role=NodeRole.WORKER, spec=spec))


def check_quorum_without(
    node_id: str,
    managers: Mapping[str, ManagerStatus],
    quorum: Callable[[int], int],
    last_manager: str,
) -> None:
    """Check that the other managers keep their quorum when one leaves, or raise QuorumError.

    ``quorum`` is :meth:`manager.replication.Log.quorum`.
    """
    others = [status for other, status in managers.items() if other != node_id]
    if not others:
        raise PreconditionError(last_manager)
    reachable = sum(status.reachability is Reachability.REACHABLE for status in others)
    if reachable < quorum(len(others)):
        raise QuorumError(
            "can't remove member from the raft: this would result in a loss of quorum"
        )


def runs_own_agent(description: NodeDescription | None) -> bool:
    """Return whether a node runs this project's agent instead of a Docker engine."""
    return AGENT_VERSION_LABEL in engine_of(description).labels


def release_of(description: NodeDescription | None) -> str | None:
    """Return a node's version of Overswarm. None for a Docker engine, or until it registers."""
    return engine_of(description).labels.get(AGENT_VERSION_LABEL)


def can_run(description: NodeDescription | None, runtime: str) -> bool:
    """Return whether a node can run tasks of a runtime.

    ``runtime`` is a result of :func:`manager.cluster.tasks.runtime_of`.
    """
    if runtime == "attachment":
        return True
    if not runs_own_agent(description):
        return runtime != PROCESS_KIND
    return PluginDescription(type=RUNTIME_PLUGIN, name=runtime) in engine_of(description).plugins


def engine_of(description: NodeDescription | None) -> EngineDescription:
    """Return a node's engine description, which is empty until the node has registered."""
    if description is None or description.engine is None:
        return EngineDescription()
    return description.engine


def has_overlay_driver(description: NodeDescription | None) -> bool:
    """Return whether a node supports overlay networks. Assume so until it has registered."""
    if description is None or description.engine is None:
        return True
    return any(
        plugin.type == "Network" and plugin.name == "overlay"
        for plugin in description.engine.plugins
    )
