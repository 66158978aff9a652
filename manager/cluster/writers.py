"""Keeps a service from becoming a second writer of another project's data.

A service *holds* its data on the nodes where it runs or is going to run again. A request is refused
if it could put a new writer beside such a service, and no task is placed there. What only a node
can see, such as links and standalone containers, is left to ``agent.tasks.other_writers``.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace
from typing import Final, NamedTuple

from manager.cluster.homes import homes_of
from manager.cluster.tasks import is_active, is_assigned, is_live, may_run_command
from manager.store import Transaction, View, name_of
from swarm.docker.jobs import job_size
from swarm.errors import PreconditionError
from swarm.model import NodeAvailability, NodeDescription, Service, ServiceSpec, Task
from swarm.scheduler.constraints import satisfies
from swarm.settings.one_off import origin_of
from swarm.specs import mounts_of
from swarm.storage import Kind, sharing_advice, storage_of
from swarm.task_writers import Writer, claim_key, identity_of, project_of, writers_of

MAX_COMPARED_SLOTS: Final = 100
"""Number of slots whose templates are expanded to judge a node. A placement checks its own."""


class Clash(NamedTuple):
    """A writer, and the writer of another project that holds its data on a node."""

    own: Writer
    holder: Writer
    node: str

    def __str__(self) -> str:
        source = self.own.storage.source
        theirs = self.holder.storage.source
        through = "" if theirs == source else f" through {theirs:.200}"
        return (
            f"{self.own.service} would be a second writer of {source:.200}, to which service"
            f" {self.holder.service} writes on {self.node}{through}"
        )

    @property
    def advice(self) -> str:
        return f"give it data of its own, or, {sharing_advice(self.own.storage)} (deploy.labels)"


class _Holder(NamedTuple):
    """A writer on a node, which has a task there now or is going to get one."""

    writer: Writer
    node_id: str
    has_task: bool

    def keeps_out(self, other: Writer) -> bool:
        """Return whether another writer must wait. If neither has a task, the older one goes on."""
        return self.writer.excludes(other) and (self.has_task or self.writer.since <= other.since)


def with_claims(tx: Transaction, service: Service) -> Service:
    """Return a service that is about to be stored, with the time of each mount that is new."""
    stored = tx.services.get(service.id)
    origin = origin_of(service.spec.annotations.labels)
    if stored is None and origin is not None:
        stored = tx.services.get(origin.service_id)
    known = _claim_keys(stored.spec) if stored else set()
    times = {}
    for key in sorted(_claim_keys(service.spec)):
        if since := stored.writes_since.get(key) if stored and key in known else tx.now:
            times[key] = since
    return replace(service, writes_since=times)


def _claim_keys(spec: ServiceSpec) -> set[str]:
    return {claim_key(mount) for mount in mounts_of(spec.task) if any(storage_of(mount))}


def check_writers(view: View, service_id: str, before: Service | None = None) -> None:
    """Refuse the change that has just been made to a service, if it adds a second writer.

    A new mount is refused if any of the service's nodes has another writer: the scheduler would
    otherwise quietly start it elsewhere, on empty storage. For an old mount, one free node is
    enough. ``before`` is the service before an update.

    Raises:
        PreconditionError: it does.
    """
    service = view.services.require(service_id)
    clashes = Holders(view, service).on_possible_nodes()
    found = [clash for on_node in clashes for clash in on_node]
    if found and before is not None:
        if not all(clashes):
            old_times = {0, *before.writes_since.values()}
            found = [clash for clash in found if clash.own.since not in old_times]
        earlier = Holders(view, before).on_possible_nodes()
        if earlier and all(earlier):  # It was waiting already, so this change makes nothing worse.
            known = {clash.holder for on_node in earlier for clash in on_node}
            found = [clash for clash in found if clash.holder not in known]
    if found:
        raise PreconditionError(f"{found[0]}: {found[0].advice}")


class Holders:
    """The writers of other projects that hold data which a service mounts."""

    def __init__(self, view: View, service: Service) -> None:
        self._view = view
        self._service = service
        self._by_node: dict[str, set[_Holder]] = {}
        """The key of a file server's writers is empty, because they concern all nodes."""
        for other in _related(view, service):
            for task in _holding_tasks(view, other):
                for writer in self._writers(task):
                    key = "" if writer.storage.kind is Kind.EXPORT else task.node_id
                    holder = _Holder(writer, task.node_id, is_assigned(task))
                    self._by_node.setdefault(key, set()).add(holder)

    def clashes(self, node_id: str, slots: Iterable[int] = ()) -> list[Clash]:
        """Return why some slots must not run on a node; by default, those that would run there."""
        holders = [*self._by_node.get("", ()), *self._by_node.get(node_id, ())]
        if not holders:
            return []
        own: set[Writer] = set()
        for slot in slots or self._likely_slots(node_id):
            own.update(self._writers(future_task(self._service, slot, node_id)))
        found = []
        for writer in own:
            for holder in holders:
                if holder.keeps_out(writer):
                    node = self._view.nodes.get(holder.node_id)
                    where = (node and name_of(node)) or holder.node_id
                    found.append(Clash(writer, holder.writer, where))
        return sorted(found)

    def on_possible_nodes(self) -> list[list[Clash]]:
        """Return the clashes on each node that may get a task of the service."""
        spec = self._service.spec
        slots = slots_of(self._service)
        if not slots or not self._by_node:
            return []
        allowed = [node for node in self._view.nodes if satisfies(spec.task.placement, node)]
        active = [node for node in allowed if node.spec.availability is NodeAvailability.ACTIVE]
        node_ids = {node.id for node in active or allowed}
        homes = [home for home in homes_of(self._view, spec).values() if home.slot in slots]
        if len(homes) == len(slots) and all(home.node_id for home in homes):
            node_ids = {home.node_id for home in homes}
        return [self.clashes(node_id) for node_id in sorted(node_ids)]

    def _likely_slots(self, node_id: str) -> Collection[int]:
        service = self._service
        homes = homes_of(self._view, service.spec).values()
        slots = {home.slot for home in homes if home.node_id == node_id}
        tasks = self._view.tasks.by_service(service.id)
        slots.update(task.slot for task in tasks if task.node_id == node_id)
        return slots or slots_of(service)[:MAX_COMPARED_SLOTS]

    def _writers(self, task: Task) -> Iterator[Writer]:
        node = self._view.nodes.get(task.node_id)
        return writers_of(task, (node and node.description) or NodeDescription())


def slots_of(service: Service) -> range:
    """Return the slots that a service's spec asks for. A global service has only slot 0."""
    spec = service.spec
    if spec.replicated is not None:
        return range(1, spec.replicated.replicas + 1)
    if spec.replicated_job is not None:
        return range(1, job_size(spec).completions + 1)
    return range(1)


def future_task(service: Service, slot: int, node_id: str) -> Task:
    """Return a stand-in for a slot's next task, with an ID that no other task has."""
    return Task(
        id=f"next-{service.id}-{slot}",
        service_id=service.id,
        service_annotations=service.spec.annotations,
        spec=service.spec.task,
        slot=slot,
        node_id=node_id,
        writes_since=service.writes_since,
    )


def _related(view: View, service: Service) -> Iterator[Service]:
    """Yield the services of other projects whose storage may overlap with a service's."""
    for other in view.services.writing_near(service.spec.task):
        if other.id != service.id and _project(other) != _project(service):
            yield other


def _project(service: Service) -> tuple[str, str]:
    return project_of(*identity_of(Task(service_annotations=service.spec.annotations)))


def _holding_tasks(view: View, service: Service) -> Iterator[Task]:
    """Yield a service's tasks that may be writing, and stand-ins for those that will again.

    A service without replicas holds nothing, and neither does a job between its runs.
    """
    slots = slots_of(service)
    places: dict[int | str, Task] = {}
    history = sorted(view.tasks.by_service(service.id), key=lambda task: task.meta.created_at or 0)
    for task in filter(is_assigned, history):
        if may_run_command(view, task) or (is_live(task) and is_active(task)):
            yield replace(task, service_annotations=service.spec.annotations)
        places[task.slot or task.node_id] = task
    if service.job_status is not None:
        return
    homes = homes_of(view, service.spec)
    for slot, home in homes.items():
        if home.node_id and slot in slots:
            yield future_task(service, slot, home.node_id)
    for task in places.values():
        node = view.nodes.get(task.node_id)
        may_return = node is not None and satisfies(service.spec.task.placement, node)
        if may_return and task.slot in slots and task.slot not in homes:
            yield future_task(service, task.slot, task.node_id)
