"""Manager support for nodes that switch between Docker's swarm mode and our agent.

An ordinary drain stops all tasks of the node at once, and with them every service whose replicas
all run there. So the node is only paused at first, and drained once each such service has a replica
running elsewhere.

The node itself requests the drain and ends it. This grants no privilege: it only regains its
previous availability.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace

from manager.cluster.network_keys import KEY_BYTES
from manager.store import Transaction, View
from swarm.contract import (
    AVAILABILITY_LABEL,
    FORMER_MANAGER_LABEL,
    KEY_SUBSYSTEMS,
    KEYS_PER_SUBSYSTEM,
)
from swarm.errors import InvalidArgumentError
from swarm.images.reference import DISCARD_LABEL
from swarm.model import (
    EncryptionKey,
    Node,
    NodeAvailability,
    NodeRole,
    NodeSpec,
    NodeState,
    Service,
    Task,
    TaskState,
)
from swarm.scheduler.constraints import satisfies
from swarm.settings.local_data import unprotected_data
from swarm.specs import restart_policy_of, update_config_of


def stranded_data(view: View, node_id: str) -> list[str]:
    """Return a warning for each service that draining a node could separate from its data."""
    others = []
    for node in view.nodes:
        is_active = node.spec.availability is NodeAvailability.ACTIVE
        if node.id != node_id and is_active and node.status.state is not NodeState.DOWN:
            others.append(node)
    warnings = []
    for service in _local_services(view, node_id):
        data = [f"its files in {path}" for path in unprotected_data(service.spec)]
        if data and any(satisfies(service.spec.task.placement, node) for node in others):
            name = service.spec.annotations.name
            warnings.append(f"{name} may start on another node, without {', '.join(data)}")
    return warnings


def never_replaced(view: View, node_id: str) -> list[str]:
    """Return a warning for each service whose tasks would not be restarted after a drain."""
    warnings = []
    for service in _local_services(view, node_id):
        spec = service.spec
        if spec.replicated is not None and not restart_policy_of(spec.task).after_failure:
            name = spec.annotations.name
            warnings.append(f"{name} has the restart condition none, and will not come back")
    return warnings


def running_counts(view: View, node_id: str, service_ids: Iterable[str]) -> dict[str, int]:
    """Return the number of running tasks of each given service, by service name.

    Services that have had no task on the node are omitted, so that it learns nothing about them.
    """
    known = {task.service_id for task in view.tasks.by_node(node_id)}
    services = filter(None, map(view.services.get, known.intersection(service_ids)))
    return {
        service.spec.annotations.name: len(_serving(view, service))
        for service in services
        if service.job_status is None
    }


def with_role(node: Node, role: NodeRole) -> Node:
    """Return the node with a new role, which placement constraints then use as well."""
    labels = dict(node.spec.annotations.labels)
    labels.pop(FORMER_MANAGER_LABEL, None)
    labels.pop(DISCARD_LABEL, None)
    annotations = replace(node.spec.annotations, labels=labels)
    return replace(node, role=role, spec=replace(node.spec, annotations=annotations))


def drain_step(tx: Transaction, node_id: str, *, force: bool = False) -> list[str]:
    """Advance the drain of a migrating node, and return the names of the services still on it."""
    node = tx.nodes.require(node_id)
    local = [task for task in tx.tasks.by_node(node_id) if task.status.state <= TaskState.RUNNING]
    service_ids = {task.service_id for task in local}
    services = list(filter(None, map(tx.services.get, service_ids)))
    if node.spec.availability is not NodeAvailability.DRAIN:
        exposed = []
        if not force:
            exposed = [service for service in services if _runs_only_on(tx, service, node_id)]
        labels = {
            AVAILABILITY_LABEL: node.spec.availability.name.lower(),
            **node.spec.annotations.labels,
        }
        next_availability = NodeAvailability.PAUSE if exposed else NodeAvailability.DRAIN
        _update(tx, node, next_availability, labels)
        for service in exposed:
            _send_one_ahead(tx, service, node_id)
    if force:  # with start-first, a task on a drained node would wait for its replacement
        waiting = set()
        for service in services:
            if service.spec.replicated is not None and update_config_of(service.spec).start_first:
                waiting.add(service.id)
        for task in local:
            if task.service_id in waiting and task.desired_state <= TaskState.RUNNING:
                tx.update(replace(task, desired_state=TaskState.SHUTDOWN))
    return sorted(service.spec.annotations.name for service in services)


def resume(tx: Transaction, node_id: str) -> None:
    """Restore a migrated node's previous availability, unless an administrator has set one."""
    node = tx.nodes.require(node_id)
    labels = dict(node.spec.annotations.labels)
    before = labels.pop(AVAILABILITY_LABEL, "").upper()
    _update(tx, node, NodeAvailability.__members__.get(before, node.spec.availability), labels)


def overrule(old: NodeSpec, new: NodeSpec) -> NodeSpec:
    """Drop the availability that a migration has saved, if an administrator's update sets one.

    The migration would otherwise restore the old availability when it finishes.

    An update that changes nothing confirms the current availability, as when a moving node is
    drained again.
    """
    if new != old and new.availability is old.availability:
        return new
    labels = {
        key: value for key, value in new.annotations.labels.items() if key != AVAILABILITY_LABEL
    }
    return replace(new, annotations=replace(new.annotations, labels=labels))


def rewind_keys(tx: Transaction, earlier: Sequence[EncryptionKey]) -> bool:
    """Roll the network keys back one rotation towards ``earlier``. Return whether they changed.

    Nothing changes once they are at most one rotation apart.

    An engine that gets two other keys at once cannot gossip with engines that start later. In each
    step here, as in a rotation, the key that comes into use is one that all nodes have had before.
    """
    cluster = tx.clusters.only()
    keys = list(cluster.network_bootstrap_keys)
    for subsystem in KEY_SUBSYSTEMS:
        wanted = {key for key in earlier if key.subsystem == subsystem}
        if len(wanted) != KEYS_PER_SUBSYSTEM or any(len(key.key) != KEY_BYTES for key in wanted):
            raise InvalidArgumentError(
                f"{subsystem} needs {KEYS_PER_SUBSYSTEM} keys of {KEY_BYTES} bytes"
            )
        current = {key for key in keys if key.subsystem == subsystem}
        if len(current - wanted) > 1:
            keys.remove(max(current - wanted, key=lambda key: key.lamport_time))
            keys.append(max(wanted - current, key=lambda key: key.lamport_time))
    if tuple(keys) == cluster.network_bootstrap_keys:
        return False
    # Keys that a removed node knows would be replaced again at once.
    tx.update(replace(cluster, network_bootstrap_keys=tuple(keys), exposed_key_clock=0))
    return True


def _update(
    tx: Transaction, node: Node, availability: NodeAvailability, labels: dict[str, str]
) -> None:
    annotations = replace(node.spec.annotations, labels=labels)
    spec = replace(node.spec, availability=availability, annotations=annotations)
    if spec != node.spec:
        tx.update(replace(node, spec=spec))


def _local_services(view: View, node_id: str) -> list[Service]:
    ids = {
        task.service_id
        for task in view.tasks.by_node(node_id)
        if max(task.status.state, task.desired_state) <= TaskState.RUNNING
    }
    services = filter(None, map(view.services.get, ids))
    return sorted(services, key=lambda service: service.spec.annotations.name)


def _runs_only_on(view: View, service: Service, node_id: str) -> bool:
    """Return whether a service has several replicas, and all running ones are on this node."""
    if service.spec.replicated is None or service.spec.replicated.replicas < 2:
        return False
    return {task.node_id for task in _serving(view, service)} == {node_id}


def _send_one_ahead(tx: Transaction, service: Service, node_id: str) -> None:
    """Stop one task so that it is rescheduled elsewhere, provided all replicas are running."""
    serving = _serving(tx, service)
    assert service.spec.replicated is not None  # noqa: S101  # see _runs_only_on
    if len(serving) >= service.spec.replicated.replicas:
        local = [task for task in serving if task.node_id == node_id]
        task = max(local, key=lambda task: task.slot)
        tx.update(replace(task, desired_state=TaskState.SHUTDOWN))


def _serving(view: View, service: Service) -> list[Task]:
    return [
        task
        for task in view.tasks.by_service(service.id)
        if task.status.state is TaskState.RUNNING and task.desired_state is TaskState.RUNNING
    ]
