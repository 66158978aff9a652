"""Records the home of each sticky slot, which is the node that has the slot's data.

Homes are stored in the cluster object under the name of their service. Like volumes, they therefore
outlive tasks, scaling to 0, and ``stack rm``.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from dataclasses import replace
from itertools import islice
from typing import Final

from manager.cluster.tasks import is_active, is_assigned
from manager.store import Transaction, View, name_of
from swarm.contract import STICKY_LABEL
from swarm.docker.jobs import job_size
from swarm.errors import InvalidArgumentError, NotFoundError, PreconditionError
from swarm.model import NodeAvailability, Service, ServiceSpec, SlotHome, Task, TaskState
from swarm.presence import Presence, meaning_of, presence_of
from swarm.reports.restore import is_unseen
from swarm.settings.local_data import is_labelled_sticky, is_sticky, may_have_homes

MAX_STICKY_SLOTS: Final = 1000
"""Maximum total number of replicas across all services that are labelled as sticky."""

MAX_HOMES: Final = 2000
"""Number of stored slot homes above which the oldest unused ones are dropped."""

MAX_AUTOMATIC_HOMES: Final = 2 * MAX_HOMES
"""Number of stored slot homes above which services without the label get no further ones.

Such a slot stays with its data for as long as it has tasks.
"""


def keep_sticky(current: ServiceSpec, spec: ServiceSpec) -> ServiceSpec:
    """Return ``spec`` with the sticky label of ``current``, unless it sets that label itself."""
    if not is_labelled_sticky(current):
        return spec
    labels = {STICKY_LABEL: current.annotations.labels[STICKY_LABEL], **spec.annotations.labels}
    return replace(spec, annotations=replace(spec.annotations, labels=labels))


def homes_of(view: View, spec: ServiceSpec) -> dict[int, SlotHome]:
    """Return a sticky service's home nodes by slot number. Other services have none."""
    if not may_have_homes(spec):
        return {}
    name = spec.annotations.name
    return {home.slot: home for home in view.clusters.only().slot_homes if home.service == name}


def admit(tx: Transaction, service: Service) -> None:
    """Enforce the limit on sticky replicas for a service that is about to be stored.

    If the service is no longer sticky, delete its stored homes, which would become outdated.
    """
    if is_labelled_sticky(service.spec):
        specs = [other.spec for other in tx.services.sticky() if other.id != service.id]
        total = 0
        for spec in (service.spec, *specs):
            total += spec.replicated.replicas if spec.replicated else job_size(spec).completions
        if total > MAX_STICKY_SLOTS:
            raise InvalidArgumentError(
                f"all services with {STICKY_LABEL}=true together may have at most"
                f" {MAX_STICKY_SLOTS} replicas"
            )
    stored = tx.services.get(service.id)
    was_sticky = stored is not None and is_sticky(stored.spec)
    if is_sticky(service.spec) or (may_have_homes(service.spec) and not was_sticky):
        return
    name = service.spec.annotations.name
    for cluster in tx.clusters:
        homes = tuple(home for home in cluster.slot_homes if home.service != name)
        if len(homes) < len(cluster.slot_homes):
            tx.update(replace(cluster, slot_homes=homes))


def set_homes(
    tx: Transaction,
    service: Service,
    node_ids: Mapping[int, str | None],
    anonymous_paths: Mapping[int, tuple[str, ...]] | None = None,
) -> None:
    """Store the home nodes of a service's slots.

    An empty node ID releases the slot. None deletes its home, because it has no local data. A slot
    that ``anonymous_paths`` lacks keeps the paths that it has.
    """
    cluster = tx.clusters.only()
    name = service.spec.annotations.name
    paths = {old.slot: old.anonymous_paths for old in cluster.slot_homes if old.service == name}
    paths.update(anonymous_paths or {})
    homes = [old for old in cluster.slot_homes if old.service != name or old.slot not in node_ids]
    unused = (home for home in homes if not _is_in_use(tx, home))
    excess = max(len(homes) + len(node_ids) - MAX_HOMES, 0)
    forgotten = set(islice(unused, excess))
    homes = [home for home in homes if home not in forgotten]
    for slot, node_id in sorted(node_ids.items()):
        if node_id is None:
            continue
        node = tx.nodes.get(node_id)
        hostname = name_of(node)[:64] if node else ""
        home = SlotHome(service=name, slot=slot, node_id=node_id, hostname=hostname)
        homes.append(replace(home, anonymous_paths=paths.get(slot, ())))
    tx.update(replace(cluster, slot_homes=tuple(homes)))


def forget_homes(tx: Transaction, names: Container[str], kept_nodes: Container[str]) -> None:
    """Delete the homes of the named services that do not exist, except those on some nodes."""
    cluster = tx.clusters.only()
    homes = tuple(
        home
        for home in cluster.slot_homes
        if home.service not in names or home.node_id in kept_nodes or tx.services.find(home.service)
    )
    if homes != cluster.slot_homes:
        tx.update(replace(cluster, slot_homes=homes))


def check_slot(view: View, service: Service, slot: int) -> None:
    """Check that a service has a sticky slot with this number."""
    name = service.spec.annotations.name
    if not (is_sticky(service.spec) or homes_of(view, service.spec)):
        raise PreconditionError(f"service {name} is not sticky, so its slots can move already")
    if not view.tasks.by_slot(service.id, slot) and slot not in homes_of(view, service.spec):
        raise NotFoundError(f"service {name} has no slot {slot}")


def check_not_running(view: View, service: Service, slot: int, node_id: str) -> None:
    """Check that a slot is not running on an available node other than ``node_id``."""
    for task in _tasks_elsewhere(view, service, slot, node_id):
        node = view.nodes.get(task.node_id)
        if (
            task.status.state is TaskState.RUNNING
            and node is not None
            and meaning_of(node).runs_tasks
            and not is_unseen(node)
            and presence_of(node) is not Presence.STOPPED
            and node.spec.availability is not NodeAvailability.DRAIN
        ):
            raise PreconditionError(
                f"{service.spec.annotations.name}.{slot} is running with its data on"
                f" {name_of(node) or node.id}: drain that node first, or use --force to leave that"
                " data behind"
            )


def release_slot(
    tx: Transaction, service: Service, slot: int, node_id: str = "", *, force: bool = False
) -> None:
    """Move a sticky slot to ``node_id``, or let it start on any node if that is empty.

    A slot that is running on an available node is released only with ``force``.
    :mod:`manager.scheduler.relocation` judges the new node.
    """
    check_slot(tx, service, slot)
    if node_id:
        tx.nodes.require(node_id)
    if not force:
        check_not_running(tx, service, slot, node_id)
    for task in _tasks_elsewhere(tx, service, slot, node_id):
        tx.update(replace(task, desired_state=TaskState.SHUTDOWN))
    set_homes(tx, service, {slot: node_id})


def _tasks_elsewhere(view: View, service: Service, slot: int, node_id: str) -> list[Task]:
    tasks = view.tasks.by_slot(service.id, slot)
    placed = (task for task in tasks if is_assigned(task) and is_active(task))
    return [task for task in placed if task.node_id != node_id]


def _is_in_use(view: View, home: SlotHome) -> bool:
    service = view.services.find(home.service)
    return service is not None and bool(view.tasks.by_slot(service.id, home.slot))
