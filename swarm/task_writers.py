"""Says what a task writes to, and which other tasks must not. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from swarm.api.docker.swarmkit import specs_pb2
from swarm.contract import STACK_LABEL
from swarm.docker.task_templates import expand_container
from swarm.docker.template import TemplateError
from swarm.model import NodeDescription, Task
from swarm.settings.one_off import origin_of
from swarm.settings.shared_mounts import GUARDED_LABEL, SHARED_MOUNTS_LABEL, is_shared, normal_path
from swarm.specs import mounts_of
from swarm.storage import Storage, storage_of


class Writer(NamedTuple):
    """A service's use of storage that its label does not share.

    Attributes:
        project: the service's stack. A service outside any stack is a project of its own.
        since: when the service got the mount; 0 if it had it before second writers were refused.
    """

    service: str
    project: tuple[str, str]
    storage: Storage
    since: int

    def excludes(self, other: Writer) -> bool:
        """Return whether two writers must not run on one node. Old sharing continues."""
        is_new = bool(self.since or other.since)
        return is_new and self.project != other.project and self.storage.overlaps(other.storage)


def claim_key(mount: specs_pb2.Mount) -> str:
    """Return a mount's key in ``writes_since``. It survives a new spelling or target."""
    device = mount.volume_options.driver_config.options.get("device", "")
    return normal_path(mount.source or device)


def identity_of(task: Task) -> tuple[str, Mapping[str, str]]:
    """Return the name and labels of a task's service. A one-off task counts as what it copies."""
    own = task.service_annotations
    origin = origin_of(own.labels)
    return (own.name, own.labels) if origin is None else (origin.name, origin.labels)


def project_of(name: str, labels: Mapping[str, str]) -> tuple[str, str]:
    stack = labels.get(STACK_LABEL)
    return ("stack", stack) if stack else ("service", name)


def expanded_mounts(task: Task, node: NodeDescription) -> Iterable[specs_pb2.Mount]:
    """Return a task's mounts without templates; none if its node is going to reject those."""
    container = specs_pb2.ContainerSpec(mounts=mounts_of(task.spec))
    try:
        return expand_container(container, task, node).mounts
    except TemplateError:
        return ()


def unshared_mounts(task: Task, node: NodeDescription) -> Iterator[tuple[specs_pb2.Mount, int]]:
    """Yield the writable mounts that a task's label does not share, each with its ``since``."""
    _, labels = identity_of(task)
    for given, mount in zip(mounts_of(task.spec), expanded_mounts(task, node), strict=False):
        if not mount.read_only and not is_shared(labels, mount.target):
            yield mount, task.writes_since.get(claim_key(given), 0)


def writers_of(task: Task, node: NodeDescription) -> Iterator[Writer]:
    """Yield a task's unshared uses of storage, as far as its spec reveals them."""
    name, labels = identity_of(task)
    for mount, since in unshared_mounts(task, node):
        for storage in storage_of(mount):
            yield Writer(name, project_of(name, labels), storage, since)


def container_labels(task: Task) -> dict[str, str]:
    """Return the labels by which the engine's list of containers tells how a task shares data."""
    labels = {GUARDED_LABEL: "true"} if task.writes_since else {}
    if shared := identity_of(task)[1].get(SHARED_MOUNTS_LABEL):
        labels[SHARED_MOUNTS_LABEL] = shared
    return labels
