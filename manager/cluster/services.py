"""Create, update and remove services.

A service is stored with its virtual IPs and published ports. Its tasks are created by a scheduler.

Source: SwarmKit ``manager/controlapi/service.go``.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from enum import StrEnum
from typing import Final

from manager.cluster import homes, schedules
from manager.cluster.allowlists import check_allowlists
from manager.cluster.edits import continues_deployment, edited
from manager.cluster.endpoints import allocate_endpoint
from manager.cluster.policy import check_service_policy, is_limited
from manager.cluster.requirements import require_features
from manager.cluster.rollback_targets import without_superseded
from manager.cluster.runtime_spec import files_of, with_file_ids
from manager.cluster.secrets import check_files_exist
from manager.cluster.service_addressing import addressing_of
from manager.cluster.service_spec import is_job, mode_of, service_networks
from manager.cluster.stored_labels import check_changes
from manager.cluster.tasks import is_active, is_current
from manager.cluster.writers import with_claims
from manager.store import Transaction, View
from swarm.contract import SCHEDULER_LABEL
from swarm.errors import (
    ConflictError,
    InvalidArgumentError,
    NotFoundError,
    PreconditionError,
    UnimplementedError,
)
from swarm.model import (
    Network,
    RollbackTarget,
    Service,
    ServiceSpec,
    Task,
    TaskState,
    UpdateState,
    UpdateStatus,
    Version,
)
from swarm.settings import devices, interfaces
from swarm.settings.kept_restrictions import Occasion, explain, keep_restrictions
from swarm.settings.pins import with_moved_pin
from swarm.settings.policy import STACK_LABEL
from swarm.status_messages import is_rebalance

ACTIVE: Final = frozenset({UpdateState.UPDATING, UpdateState.ROLLBACK_STARTED})
"""States of an update in which tasks are being replaced."""

PAUSED: Final = frozenset({UpdateState.PAUSED, UpdateState.ROLLBACK_PAUSED})
"""States in which no more slots begin their update until the user updates the service again."""

SHUTDOWN_AT_ONCE: Final = 100
"""Maximum number of tasks stopped in the transaction that removes their service.

The task reaper stops the rest.
"""


def create_service(tx: Transaction, spec: ServiceSpec, *, service_id: str) -> Service:
    """Allocate the endpoint of a service and store it."""
    if tx.services.find(spec.annotations.name):
        raise ConflictError(
            "name conflicts with an existing object:"
            f" service {spec.annotations.name} already exists"
        )
    service = edited(tx, Service(id=service_id, spec=spec, spec_version=Version()))
    if is_job(spec):
        job = schedules.first_status(spec, tx.now)
        status = schedules.update_status(job, tx.now)
        service = replace(service, job_status=job, update_status=status)
    return tx.create(_with_endpoint(tx, service))


def update_service(
    tx: Transaction, service: Service, spec: ServiceSpec, *, keeps_previous: bool = False
) -> None:
    """Replace the spec of a service and keep the old one for a rollback.

    Even an unchanged spec resumes a paused update, and runs a job without a schedule again.
    With ``keeps_previous``, the old spec has not worked, so a rollback keeps its target, if any.
    """
    _check_change(service.spec, spec)
    stack = spec.annotations.labels.get(STACK_LABEL, "")
    continues = keeps_previous or continues_deployment(service, stack, tx.now)
    _update(tx, edited(tx, service), spec, continues=continues)
    if keeps_previous and service.previous_spec is None:
        updated = tx.services.require(service.id)
        tx.update(replace(updated, previous_spec=None, previous_spec_version=None))


def _update(tx: Transaction, service: Service, spec: ServiceSpec, *, continues: bool) -> None:
    """Store a service's new spec, and start a rolling update if tasks must be replaced.

    If ``continues`` is true, a rollback undoes this change together with the previous one.
    """
    current = service.spec
    status = service.update_status
    state = status.state if status else UpdateState.UNKNOWN
    same_tasks = _for_tasks(spec) == _for_tasks(current)
    if spec == current:
        updated = _repeated(service, continues=continues)
    else:
        # If an unfinished update fails, the service must roll back to the last working spec.
        joins_update = (
            (same_tasks or _has_only_new_files(service))
            and state in {UpdateState.UPDATING, UpdateState.PAUSED}
            and UpdateKind.of(service) is UpdateKind.UPDATE
        )
        updated = _with_spec(service, spec, keeps_previous=continues or joins_update)
        if joins_update and not continues and service.previous_spec is not None:
            updated = replace(updated, rollback_target=RollbackTarget.JOINED)
    if not (same_tasks and state in ACTIVE):
        status = None
        if has_external_scheduler(tx, updated):
            needs_update = not same_tasks
        else:
            needs_update = has_outdated_task(tx, updated)
        if needs_update:
            status = UpdateStatus(
                state=UpdateState.UPDATING, started_at=tx.now, message="update in progress"
            )
    _store(tx, updated, status)


def _repeated(service: Service, *, continues: bool) -> Service:
    """Return a service after an update with the same spec, which leaves nothing to roll back.

    If ``continues`` is true, the update only completes an earlier change, which stays the last one.
    """
    # Clients expect a new version, and some previous spec.
    if service.previous_spec is None:
        service = _with_spec(service, service.spec)
    else:
        service = replace(service, spec_version=_next_spec_version(service))
    return service if continues else replace(service, rollback_target=RollbackTarget.SUPERSEDED)


def switch_files(tx: Transaction, service: Service, ids: Mapping[str, str], stack: str) -> None:
    """Switch a service to other versions of its secrets and configs, as mapped by ``ids``.

    A job uses them from its next run on. ``stack`` names the stack that is being deployed, if any.
    """
    spec = replace(service.spec, task=with_file_ids(service.spec.task, ids))
    continues = continues_deployment(service, stack, tx.now, ids)
    service = edited(tx, service, stack=stack)
    if service.job_status is None:
        _update(tx, service, spec, continues=continues)
    else:
        tx.update(_with_spec(service, spec, keeps_previous=continues))


def move_pin(tx: Transaction, service: Service, old: str, new: str) -> None:
    """Pin a service to another node, also for a rollback. This starts no update and runs no job."""
    spec = with_moved_pin(service.spec, old, new)
    previous = service.previous_spec and with_moved_pin(service.previous_spec, old, new)
    moved = replace(service, spec=spec, previous_spec=previous)
    if spec != service.spec:
        moved = replace(moved, spec_version=_next_spec_version(service))
    if moved != service:
        tx.update(moved)


def roll_back_service(tx: Transaction, service: Service, *, failure: str = "") -> None:
    """Revert a service to its previous spec, apart from the restrictions that stay.

    ``failure`` is why an update is rolled back automatically. Its spec is then forgotten, so that
    no further rollback deploys it again.
    """
    service = without_superseded(service, for_manual_rollback=not failure)
    if service.previous_spec is None:
        raise PreconditionError(f"service {service.id} does not have a previous spec")
    previous = service.previous_spec
    occasion = Occasion.AUTOMATIC_ROLLBACK if failure else Occasion.ROLLBACK
    spec = keep_restrictions(service.spec, previous, occasion)
    updated = _with_spec(service, spec)
    message = failure or "manually requested rollback"
    if failure:
        spec = homes.keep_sticky(service.spec, spec)
        updated = replace(updated, spec=spec, previous_spec=None, previous_spec_version=None)
        name = spec.annotations.name
        if clause := explain(name, previous.annotations.labels, spec.annotations.labels):
            message += f"; {clause}"
    else:
        updated = edited(tx, updated)
    status = UpdateStatus(state=UpdateState.ROLLBACK_STARTED, started_at=tx.now, message=message)
    _store(tx, updated, status)


class UpdateKind(StrEnum):
    UPDATE = "update"
    ROLLBACK = "rollback"
    REBALANCE = "rebalance"  # moves tasks, and leaves the spec alone
    RESTART = "restart"  # a rebalance that replaces each task on its own node

    @classmethod
    def of(cls, service: Service) -> UpdateKind:
        """Determine whether a service is undergoing an update, or which other kind of change."""
        status = service.update_status or UpdateStatus()
        if status.state in {UpdateState.ROLLBACK_STARTED, UpdateState.ROLLBACK_PAUSED}:
            return cls.ROLLBACK
        if status.restart:
            return cls.RESTART
        return cls.REBALANCE if is_rebalance(status) else cls.UPDATE


def has_external_scheduler(view: View, service: Service) -> bool:
    """Return whether a service or cluster label assigns a service to an external scheduler."""
    return SCHEDULER_LABEL in service.spec.annotations.labels or any(
        SCHEDULER_LABEL in cluster.spec.annotations.labels for cluster in view.clusters
    )


def leave_to_external_scheduler(tx: Transaction, service: Service) -> None:
    """Label a service as externally scheduled, so that the built-in scheduler ignores it."""
    annotations = service.spec.annotations
    labels = {**annotations.labels, SCHEDULER_LABEL: "detected"}
    spec = replace(service.spec, annotations=replace(annotations, labels=labels))
    tx.update(edited(tx, replace(service, spec=spec)))


def _for_tasks(spec: ServiceSpec) -> object:
    """Return the parts of a spec that its tasks depend on."""
    access = devices.parse_lenient(spec.annotations.labels)
    names = interfaces.has_docker_names(spec.annotations.labels)
    return spec.task, spec.endpoint, access, names, addressing_of(spec), is_limited(spec)


def _has_only_new_files(service: Service) -> bool:
    """Return whether the last update only changed the content of secrets or configs."""
    if service.previous_spec is None:
        return False
    old = service.previous_spec.task
    new = service.spec.task
    names = {file.id: file.name for file in (*files_of(old), *files_of(new))}
    return files_of(old) != files_of(new) and with_file_ids(old, names) == with_file_ids(new, names)


def _check_change(current: ServiceSpec, spec: ServiceSpec) -> None:
    if spec.annotations.name != current.annotations.name:
        raise UnimplementedError("renaming services is not supported")
    if mode_of(spec) != mode_of(current):
        raise UnimplementedError("service mode change is not allowed")
    if spec.networks != current.networks and spec.task.networks == current.task.networks:
        raise UnimplementedError("networks must be migrated to TaskSpec before being changed")


def _with_spec(service: Service, spec: ServiceSpec, *, keeps_previous: bool = False) -> Service:
    service = replace(service, rollback_target=RollbackTarget.LAST_UPDATE)
    if keeps_previous and service.previous_spec is not None:
        # A rollback keeps the new number of replicas.
        previous = replace(service.previous_spec, replicated=spec.replicated)
        return replace(
            service, spec=spec, spec_version=_next_spec_version(service), previous_spec=previous
        )
    return replace(
        service,
        spec=spec,
        spec_version=_next_spec_version(service),
        previous_spec=service.spec,
        previous_spec_version=service.spec_version,
    )


def _next_spec_version(service: Service) -> Version:
    """Return a new, unique version number for a service's spec.

    It must be unique, because tasks with the service's spec version count as up to date. Docker
    uses the version of the service before the change. Here, that alone could repeat, because all
    writes of a log entry have the same version.
    """
    earlier = (service.spec_version, service.previous_spec_version)
    after = [version.index + 1 for version in earlier if version is not None]
    return Version(index=max([service.meta.version.index, *after]))


def has_outdated_task(view: View, service: Service) -> bool:
    """Return whether any active task, or any slot's latest task, differs from the spec."""

    def recency(task: Task) -> tuple[bool, bool, int]:
        return is_active(task), task.slot_state is not None, task.meta.created_at or 0

    history = view.tasks.by_service(service.id)
    tasks = [task for task in history if task.desired_state < TaskState.REMOVE]
    tasks.sort(key=recency)
    latest = {}
    for task in tasks:
        # The slots of a global service are identified by their node instead of a number.
        latest[task.slot or task.node_id] = task
    return not all(
        is_current(service, task, view.nodes.get(task.node_id))
        for task in (*latest.values(), *filter(is_active, tasks))
    )


def _store(tx: Transaction, service: Service, status: UpdateStatus | None) -> None:
    if service.job_status is not None:  # a job has no rolling update
        old = tx.services.require(service.id).spec
        job = schedules.after_update(service.job_status, old, service.spec, tx.now)
        service = replace(service, job_status=job)
        status = schedules.update_status(job, tx.now)
    if service.stopped and has_external_scheduler(tx, service):
        raise PreconditionError(
            f"service {service.spec.annotations.name} is stopped: start it before you give it to"
            " an external scheduler"
        )
    if service.stopped:  # Clients wait for tasks unless the update is complete.
        status = UpdateStatus(
            state=UpdateState.COMPLETED,
            started_at=tx.now,
            completed_at=tx.now,
            message="the service was changed while it was stopped",
        )
    service = without_superseded(replace(service, update_status=status))
    tx.update(_with_endpoint(tx, service))


def remove_service(tx: Transaction, service_id: str, *, at_once: int = SHUTDOWN_AT_ONCE) -> None:
    """Delete a service, and stop up to ``at_once`` of its tasks.

    The task reaper stops the rest, and deletes all of them once they have stopped.
    """
    tx.delete(tx.services.require(service_id))
    for task in tx.tasks.by_service(service_id)[:at_once]:
        tx.update(replace(task, desired_state=TaskState.REMOVE))


def _with_endpoint(tx: Transaction, service: Service) -> Service:
    check_files_exist(tx, service.spec.task)
    require_features(tx, service.spec)
    homes.admit(tx, service)
    networks = _resolve_networks(tx, service.spec)
    stored = tx.services.get(service.id)

    def check_rules(spec: ServiceSpec) -> None:
        attached = _resolve_networks(tx, spec)
        check_service_policy(spec, attached)
        check_allowlists(spec, attached)

    stored_spec = stored.spec if stored else None
    check_changes(check_rules, service.spec, stored_spec)
    try:
        endpoint = allocate_endpoint(tx, service, networks)
    except ConflictError as error:  # engines expect INVALID_ARGUMENT for a port in use
        raise InvalidArgumentError(str(error)) from error
    return with_claims(tx, replace(service, endpoint=endpoint))


def _resolve_networks(tx: Transaction, spec: ServiceSpec) -> tuple[Network, ...]:
    by_id: dict[str, Network] = {}
    for config in service_networks(spec):
        try:
            network = tx.networks.resolve(config.target)
        except NotFoundError:
            raise NotFoundError(f"network {config.target} not found") from None
        if network.spec.ingress:
            raise InvalidArgumentError(
                "Service cannot be explicitly attached to the ingress network"
                f' "{network.spec.annotations.name}"'
            )
        if network.id in by_id:
            raise InvalidArgumentError(f"network {config.target} is given twice")
        by_id[network.id] = network
    return tuple(by_id.values())


def is_updating(service: Service) -> bool:
    """Return whether an update or rollback of a service is in progress."""
    return service.update_status is not None and service.update_status.state in ACTIVE


def is_monitored(service: Service | None, task: Task) -> bool:
    """Return whether an update or rollback in progress would count a task's failure."""
    return service is not None and is_updating(service) and is_current(service, task)
