"""Derives the job of ``swarm service run`` from a service, and chooses the node with its data.

The job's spec has neither the command nor its options. The client sends those to the node, which
starts the task only then.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from manager.cluster.annotations import MAX_NAME
from manager.cluster.features import MAX_NAMED, lacks
from manager.cluster.homes import homes_of
from manager.cluster.service_spec import check_service_spec, service_networks
from manager.cluster.services import create_service
from manager.cluster.tasks import has_anonymous_volumes, has_run, is_active, is_live
from manager.cluster.writers import check_writers
from manager.store import Transaction, View, name_of
from swarm import specs
from swarm.api.docker.swarmkit import specs_pb2, types_pb2
from swarm.docker.task_templates import expand_container
from swarm.errors import InvalidArgumentError, NotFoundError, PreconditionError
from swarm.features import Feature
from swarm.model import (
    Annotations,
    EndpointResolutionMode,
    EndpointSpec,
    NodeAvailability,
    NodeDescription,
    ReplicatedJob,
    Service,
    ServiceSpec,
    Task,
    TaskSpec,
)
from swarm.presence import meaning_of
from swarm.reports.writers import SECOND_WRITER, inherited_data
from swarm.scheduler.constraints import satisfies
from swarm.settings import balancing, devices, interfaces
from swarm.settings.local_data import has_replica_volumes, is_local_data, may_leave_data
from swarm.settings.one_off import ONE_OFF_LABEL, Origin, origin_of
from swarm.settings.policy import OUTBOUND
from swarm.settings.stop_grace import stop_grace_of

_KEPT_LABELS: Final = frozenset({devices.DEVICES, devices.PRIVILEGED, OUTBOUND, interfaces.NAMES})
"""The labels of a service that decide what its containers may do."""

_SUFFIX_LENGTH: Final = 8


@dataclass(frozen=True, slots=True, kw_only=True)
class Replica:
    """The replica of a service that a one-off task copies.

    ``node_id`` is the node with its data, or the one that the user has named. It is empty if the
    managers know of neither.
    """

    service: Service
    slot: int
    node_id: str = ""

    @property
    def name(self) -> str:
        return self.service.spec.annotations.name


def is_one_off(spec: ServiceSpec) -> bool:
    return origin_of(spec.annotations.labels) is not None


def why_unable(description: NodeDescription | None, spec: ServiceSpec) -> str:
    """Return why a node must not get the task of a one-off job, or an empty string.

    A node without the feature would run the service's own command.
    """
    reason = lacks(description, Feature.ONE_OFF) if is_one_off(spec) else None
    return f"{reason}, which cannot run one-off tasks" if reason else ""


def find_replica(view: View, reference: str) -> Replica:
    """Resolve ``SERVICE``, which means its first replica, ``SERVICE.SLOT`` or ``SERVICE.NODE``."""
    name, _, place = reference.partition(".")
    service = view.services.get(name) or view.services.find(name)
    if service is None or is_one_off(service.spec):
        raise NotFoundError(f"no such service: {name[:200]}")
    spec = service.spec
    tasks = [task for task in view.tasks.by_service(service.id) if is_live(task) or has_run(task)]
    tasks.sort(key=_relevance)
    nodes_by_slot = {task.slot: task.node_id for task in tasks}
    for slot, home in homes_of(view, spec).items():
        nodes_by_slot[slot] = home.node_id
    first_slot = 1 if spec.replicated is not None else 0
    has_slots = spec.replicated is not None or spec.replicated_job is not None
    if has_slots and place.isdecimal():
        slots = {first_slot, *nodes_by_slot}
        slot = next((number for number in slots if str(number) == place), -1)
        if slot < 0:
            raise NotFoundError(f"service {name} has no replica {place[:20]}")
    elif place:
        node_id = _find_node(view, place)
        slots = {number for number, node in nodes_by_slot.items() if node == node_id}
        return Replica(service=service, slot=min(slots, default=first_slot), node_id=node_id)
    else:
        active = {task.slot for task in tasks if is_active(task) and is_live(task)}
        slot = min(active or nodes_by_slot, default=first_slot)
    has_data = local_mounts(spec) or slot in homes_of(view, spec)
    node_id = nodes_by_slot.get(slot, "") if has_data else ""
    return Replica(service=service, slot=slot, node_id=node_id)


def _relevance(task: Task) -> tuple[bool, int]:
    return is_active(task) and is_live(task), task.meta.created_at or 0


def _find_node(view: View, name: str) -> str:
    matches = [node.id for node in view.nodes if name in {node.id, name_of(node)}]
    if not matches:
        raise NotFoundError(f"no such node: {name[:200]}")
    if len(matches) > 1:
        raise InvalidArgumentError(f"several nodes are called {name}: use the ID of one")
    return matches[0]


def local_mounts(spec: ServiceSpec) -> list[specs_pb2.Mount]:
    """Return a service's mounts of node-local data, including those that it only reads."""
    mounts = specs.mounts_of(spec.task)  # This is a copy.
    for mount in mounts:
        mount.read_only = False
    return [mount for mount in mounts if is_local_data(mount)]


def candidates(view: View, replica: Replica) -> list[str]:
    """Return the nodes that may have a replica's data, if the managers do not know which has.

    The result is empty if there is nothing to choose.
    """
    spec = replica.service.spec
    if replica.node_id or not local_mounts(spec) or may_leave_data(spec.annotations.labels):
        return []
    nodes = [node.id for node in view.nodes if satisfies(spec.task.placement, node)]
    return nodes if len(nodes) > 1 else []


def volume_names(replica: Replica) -> tuple[str, ...]:
    """Return the names of a replica's local volumes, with their templates expanded."""
    spec = replica.service.spec
    task = Task(
        service_id=replica.service.id, slot=replica.slot, service_annotations=spec.annotations
    )
    container = specs_pb2.ContainerSpec(mounts=local_mounts(spec))
    mounts = expand_container(container, task, NodeDescription()).mounts
    return tuple(mount.source for mount in mounts if mount.type == specs_pb2.MOUNT_TYPE_VOLUME)


def choose_node(
    view: View, replica: Replica, nodes: Collection[str], has_data: Mapping[str, bool]
) -> Replica:
    """Return a replica with the one of ``nodes`` that has its volumes, or as it is if none has.

    ``has_data`` has the answers of the nodes that could be asked.

    Raises:
        PreconditionError: only the user can tell where the data is.
    """
    holders = [node_id for node_id in nodes if has_data.get(node_id)]
    if len(holders) == 1:
        return replace(replica, node_id=holders[0])
    mounts = filter(is_local_data, specs.mounts_of(replica.service.spec.task))
    has_paths = any(mount.type == specs_pb2.MOUNT_TYPE_BIND for mount in mounts)
    possible = holders or [node_id for node_id in nodes if has_paths or node_id not in has_data]
    if not possible:
        return replica
    names = sorted(name_of(node) or node.id for node in map(view.nodes.require, possible))
    raise PreconditionError(
        f"the data of {replica.name} may be on {', '.join(names[:MAX_NAMED])}"
        f"{', ...' if len(names) > MAX_NAMED else ''}: name a node, as in {replica.name}.{names[0]}"
    )


def create_job(tx: Transaction, replica: Replica, *, job_id: str) -> None:
    """Store the job that runs one task like a replica, without any of its names or ports."""
    _check_node(tx, replica)
    spec = replica.service.spec
    origin = Origin(
        service_id=replica.service.id,
        name=replica.name,
        slot=replica.slot,
        labels=dict(spec.annotations.labels),
        container_labels=dict(specs.container_of(spec.task).labels),
    )
    labels = {key: origin.labels[key] for key in _KEPT_LABELS & origin.labels.keys()}
    labels[ONE_OFF_LABEL] = str(origin)
    suffix = f"-run-{job_id[:_SUFFIX_LENGTH]}"
    job = ServiceSpec(
        annotations=Annotations(
            name=replica.name[: MAX_NAME - len(suffix)] + suffix, labels=labels
        ),
        task=_task_spec(spec, replica.node_id),
        replicated_job=ReplicatedJob(max_concurrent=1, total_completions=1),
        endpoint=EndpointSpec(mode=EndpointResolutionMode.DNSRR),  # needs no virtual address
    )
    check_service_spec(job)
    create_service(tx, job, service_id=job_id)
    check_writers(tx, job_id)


def _check_node(view: View, replica: Replica) -> None:
    """Refuse at once if the only possible node cannot run a one-off task."""
    if not replica.node_id:
        return
    node = view.nodes.get(replica.node_id)
    if node is None:
        raise PreconditionError(
            f"the node with the data of {replica.name} has left the swarm: name another one, as in"
            f" {replica.name}.NODE"
        )
    subject = f"{replica.name} must run on node {name_of(node) or node.id}, which"
    if not meaning_of(node).takes_orders:
        raise PreconditionError(f"{subject} is not ready: try again when it is")
    if node.spec.availability is not NodeAvailability.ACTIVE:
        raise PreconditionError(
            f"{subject} accepts no tasks: run 'swarm node update --availability active {node.id}'"
        )
    if reason := lacks(node.description, Feature.ONE_OFF):
        raise PreconditionError(f"{subject} {reason}: migrate it to Overswarm")


def _task_spec(spec: ServiceSpec, node_id: str) -> TaskSpec:
    task = spec.task
    placement = specs.parse(specs_pb2.Placement(), task.placement)
    if node_id:
        placement.constraints[:] = [f"node.id=={node_id}"]
    # The node with the data may have no room for a second reservation.
    resources = specs.parse(types_pb2.ResourceRequirements(), task.resources)
    resources.reservations.ClearField("nano_cpus")
    resources.reservations.ClearField("memory_bytes")
    restart = specs_pb2.RestartPolicy(condition=specs_pb2.RESTART_CONDITION_NONE)
    networks = (replace(config, aliases=(), addresses=()) for config in service_networks(spec))
    task = replace(
        task,
        placement=placement.SerializeToString(),
        resources=resources.SerializeToString(),
        restart=restart.SerializeToString(),
        networks=tuple(networks),
    )
    if task.container is None:
        return task
    container = specs.container_of(task)
    container.ClearField("labels")
    container.ClearField("healthcheck")
    container.healthcheck.test.append("NONE")
    return replace(task, container=container.SerializeToString(deterministic=True))


class Writer(NamedTuple):
    """A task of a service, and the data to which both it and a one-off task can write."""

    task: Task
    data: set[str]


def other_writers(view: View, replica: Replica) -> list[Writer]:
    """Return the tasks of services that may be writing to a replica's data."""
    spec = replica.service.spec
    if may_leave_data(spec.annotations.labels):
        return []
    data = set(inherited_data(spec))
    local = {mount.source for mount in local_mounts(spec)}
    writers = []
    for task in view.tasks.writing_to(data):
        if is_live(task) and origin_of(task.service_annotations.labels) is None:
            sources = data & specs.writable_sources_of(task.spec)
            if shared := _shared(sources, local, task, replica):
                writers.append(Writer(task, shared))
    if replica.slot and has_replica_volumes(spec.annotations.labels):
        for task in view.tasks.by_slot(replica.service.id, replica.slot):
            if is_live(task) and has_anonymous_volumes(task) and task.node_id == replica.node_id:
                writers.append(Writer(task, {"its image's volumes"}))
    return writers


def is_stopping(view: View, task: Task) -> bool:
    """Return whether a task is about to end, even if the scheduler has yet to tell it so."""
    service = view.services.get(task.service_id)
    replicated = service.spec.replicated if service else None
    return (
        not is_active(task)
        or service is None
        or (replicated is not None and not replicated.replicas)
    )


def seconds_to_stop(task: Task) -> float:
    """Return the time that a task's settings give it to drain its connections and exit."""
    drain = balancing.parse_lenient(task.service_annotations.labels, task.annotations.labels).grace
    return (drain or 0) + stop_grace_of(task)


def _shared(sources: set[str], local: Collection[str], task: Task, replica: Replica) -> set[str]:
    """Return those of a task's sources that are the same files as the replica's."""
    if task.node_id != replica.node_id:
        sources = sources.difference(local)
    if task.service_id != replica.service.id:
        sources = {source for source in sources if ".Service." not in source}
    if task.slot != replica.slot:
        sources = {source for source in sources if ".Task.Slot" not in source}
    return sources


def judge_writers(replica: Replica, writers: Iterable[Writer], *, has_command: bool) -> list[str]:
    """Return a warning about the services among ``writers``, if there are any.

    Raises:
        PreconditionError: the task would run the command of one of them a second time.
    """
    data: dict[str, set[str]] = {}
    for writer in writers:
        data.setdefault(writer.task.service_annotations.name, set()).update(writer.data)
    listed = {name: ", ".join(sorted(sources)) for name, sources in sorted(data.items())}
    if not has_command and replica.name in listed:
        raise PreconditionError(
            f"without a command, this would start a second {replica.name} that writes to"
            f" {listed[replica.name]}: give a command, or stop the service first"
        )
    if not data:
        return []
    names = ", ".join(listed)
    sources = ", ".join(sorted(set().union(*data.values())))
    if len(data) == 1:
        return [f"service {names} is running, and also writes to {sources}: {SECOND_WRITER}"]
    return [f"services {names} are running, and also write to {sources}: {SECOND_WRITER}"]
