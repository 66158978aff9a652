"""Asks a node whether it has the data of the replicas that are to move there."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import NamedTuple

from swarm.api import codec
from swarm.api.docker.swarmkit import specs_pb2
from swarm.api.overswarm.v1.diagnostics_pb2 import AskRequest
from swarm.client import Client
from swarm.docker.replica_volumes import replica_volume
from swarm.docker.task_templates import expand_container
from swarm.errors import UnavailableError
from swarm.model import Node, NodeDescription, Service, SlotHome, Task
from swarm.reports.facts import Facts, InventoryFacts, InventoryQuestion, Question
from swarm.settings.local_data import is_data, is_local_data
from swarm.specs import mounts_of
from swarmctl.diagnose.nodes import TIMEOUT
from swarmctl.text import listed


class _Absent(NamedTuple):
    """The volumes and host paths in which a node has no data."""

    missing: set[str]
    empty: set[str]


def data_of(service: Service, home: SlotHome, node: Node, *, has_run: bool = True) -> Iterator[str]:
    """Yield the local volumes and host paths that the replica with ``home`` expects on a node.

    One that has never run has written nothing yet, and so needs only what it reads.
    """
    spec = service.spec
    mounts = [mount for mount in mounts_of(spec.task) if mount.read_only or has_run]
    container = specs_pb2.ContainerSpec(mounts=mounts)
    task = Task(
        id="task",
        service_id=service.id,
        node_id=node.id,
        slot=home.slot,
        service_annotations=spec.annotations,
    )
    for mount in expand_container(container, task, node.description or NodeDescription()).mounts:
        mount.read_only = False
        options = mount.volume_options.driver_config.options
        if "bind" in options.get("o", "") and "device" in options:
            yield options["device"]
        elif mount.type == specs_pb2.MOUNT_TYPE_BIND or is_local_data(mount):
            yield mount.source
    for path in home.anonymous_paths:
        yield replica_volume(home.service, path, home.slot)


def data_to_bring(
    client: Client, service: Service, home: SlotHome, origin: Node | None, node: Node
) -> set[str]:
    """Return what a replica needs on a node, except what holds no data on its present one."""
    sources = list(data_of(service, home, node))
    if origin is None:
        return set(sources)
    present = list(data_of(service, home, origin))
    try:
        unused = set().union(*_find_absent(client, origin, present))
    except UnavailableError:
        return set(sources)
    return {new for old, new in zip(present, sources, strict=True) if old not in unused}


def data_objections(client: Client, node: Node, sources: Collection[str]) -> list[str]:
    """Return why replicas that need some volumes and paths might start on a node without data."""
    try:
        absent = _find_absent(client, node, sources)
    except UnavailableError as error:
        return [str(error)]
    objections = []
    if absent.missing:
        objections.append(f"{node.hostname} lacks the data in {listed(absent.missing)}")
    if empty := set(filter(_may_hold_data, absent.empty)):
        objections.append(f"these are empty on {node.hostname}: {listed(empty)}")
    return objections


def _may_hold_data(source: str) -> bool:
    """Return whether a source is a volume, or a path that is not one of the system's."""
    kind = specs_pb2.MOUNT_TYPE_BIND if source.startswith("/") else specs_pb2.MOUNT_TYPE_VOLUME
    return is_data(specs_pb2.Mount(type=kind, source=source))


def _find_absent(client: Client, node: Node, sources: Collection[str]) -> _Absent:
    """Ask a node about volumes and paths. Raises UnavailableError if it does not answer."""

    def ask(question: InventoryQuestion) -> InventoryFacts:
        encoded = codec.encode(Question(inventory=question))
        request = AskRequest(node_ids=[node.id], question=encoded, timeout=TIMEOUT)
        (answer,) = client.diagnostics.Ask(request)
        facts = codec.decode(Facts, answer.facts).inventory
        if facts is None or facts.volumes_error:
            reason = facts.volumes_error if facts else answer.error
            raise UnavailableError(f"{node.hostname} cannot be asked for its data ({reason})")
        return facts

    if not sources:
        return _Absent(set(), set())
    paths = {source: source for source in sources if source.startswith("/")}
    volumes = ask(InventoryQuestion(volumes=tuple(set(sources) - paths.keys()))).volumes
    paths |= {volume.name: volume.mountpoint for volume in volumes if not volume.options}
    facts = ask(InventoryQuestion(paths=tuple(paths.values())))
    empty = {source for source, path in paths.items() if path in facts.empty_paths}
    found = {*empty, *facts.filled_paths, *(volume.name for volume in volumes)}
    return _Absent(set(sources) - found, empty)
