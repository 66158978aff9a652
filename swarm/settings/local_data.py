"""Finds the data that a service stores on its nodes, and would leave behind if a task moved."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Final

from swarm.api.docker.swarmkit import specs_pb2
from swarm.contract import SCHEDULER_LABEL, STICKY_LABEL
from swarm.model import Node, ServiceSpec, Task, TaskSpec
from swarm.scheduler.constraints import satisfies
from swarm.settings.compose import HEALTH
from swarm.settings.label_values import boolean_of, is_on
from swarm.settings.one_off import ONE_OFF_LABEL
from swarm.settings.policy import STACK_LABEL
from swarm.specs import mounts_of, writable_sources_of

_SYSTEM_PATHS: Final = ("/dev/", "/etc/", "/proc/", "/run/", "/sys/", "/var/run/")
"""System directories whose bind mounts do not count as a service's data."""

_NETWORK_FILESYSTEMS: Final = ("nfs", "cifs", "smb", "ceph", "glusterfs")

_PER_TASK: Final = re.compile(r"\.Task\.(ID|Name)\b")


def is_sticky(spec: ServiceSpec) -> bool:
    """Return whether a service's spec asks that each slot stays on the node where it first ran.

    That is the default with a writable volume that looks local. Its node knows better: see
    :func:`holds_data`.
    """
    return is_labelled_sticky(spec) or (_is_automatic(spec) and bool(local_volumes(spec.task)))


def is_labelled_sticky(spec: ServiceSpec) -> bool:
    """Return whether a service's label keeps its slots on their nodes, whatever they store."""
    return _has_slots(spec) and is_on(spec.annotations.labels, STICKY_LABEL)


def may_leave_data(labels: Mapping[str, str]) -> bool:
    """Return whether a service's labels declare its data shared or disposable."""
    return boolean_of(labels, STICKY_LABEL) is False


def has_replica_volumes(labels: Mapping[str, str]) -> bool:
    """Return whether a service is from ``swarm deploy``, whose anonymous volumes are local data."""
    return HEALTH in labels and STACK_LABEL in labels


def may_have_homes(spec: ServiceSpec) -> bool:
    """Return whether a service is sticky, or its nodes may find that its tasks have local data."""
    if not _is_automatic(spec):
        return is_labelled_sticky(spec)
    return bool(_named_volumes(spec.task)) or _keeps_anonymous_volumes(spec)


def holds_data(spec: ServiceSpec, task: Task) -> bool:
    """Return whether a task has local data that its service still needs under ``spec``."""
    if replica_paths(spec, task):
        return True
    reported = task.status.volumes
    if reported is None:
        volumes = local_volumes(task.spec)
    else:
        volumes = set(_named_volumes(task.spec)) if reported.has_local else set()
    # A service that changes to another local volume stays too: a rollback needs the old one.
    return bool(volumes) and bool(
        local_volumes(spec.task) or volumes & _named_volumes(spec.task).keys()
    )


def replica_paths(spec: ServiceSpec, task: Task) -> tuple[str, ...]:
    """Return the paths at which a task's node has given it replica volumes."""
    reported = task.status.volumes
    return reported.anonymous_paths if reported and _keeps_anonymous_volumes(spec) else ()


def local_volumes(task: TaskSpec) -> set[str]:
    """Return the named volumes that a task's successor writes to as well, and that look local."""
    return {name for name, mount in _named_volumes(task).items() if is_local_data(mount)}


def is_per_task(source: str) -> bool:
    """Return whether a template gives each task a volume or host path of its own."""
    return _PER_TASK.search(source) is not None


def _named_volumes(task: TaskSpec) -> dict[str, specs_pb2.Mount]:
    if not writable_sources_of(task):  # This is cached, and most services end here.
        return {}
    mounts = (mount for mount in mounts_of(task) if mount.type == specs_pb2.MOUNT_TYPE_VOLUME)
    return {
        mount.source: mount for mount in mounts if is_data(mount) and not is_per_task(mount.source)
    }


def _keeps_anonymous_volumes(spec: ServiceSpec) -> bool:
    return spec.replicated is not None and has_replica_volumes(spec.annotations.labels)


def _has_slots(spec: ServiceSpec) -> bool:
    return spec.replicated is not None or spec.replicated_job is not None


def _is_automatic(spec: ServiceSpec) -> bool:
    """Return whether a service's data decides if its slots stay, because no label does."""
    labels = spec.annotations.labels
    is_exempt = SCHEDULER_LABEL in labels or ONE_OFF_LABEL in labels
    return _has_slots(spec) and not is_exempt and boolean_of(labels, STICKY_LABEL) is None


def unprotected_data(spec: ServiceSpec) -> list[str]:
    """Return the host paths that a replica leaves behind when it moves.

    The result is empty if the service is sticky, or if ``overswarm.sticky`` lets it move.
    """
    if spec.replicated is None or is_sticky(spec) or may_leave_data(spec.annotations.labels):
        return []
    mounts = filter(is_local_data, mounts_of(spec.task))
    return sorted({mount.source for mount in mounts if not is_per_task(mount.source)})


def risk_of(spec: ServiceSpec, nodes: Iterable[Node]) -> str:
    """Return a warning if rescheduling could leave a service's data behind, or an empty string."""
    data = unprotected_data(spec)
    if not data or SCHEDULER_LABEL in spec.annotations.labels:
        return ""
    if sum(satisfies(spec.task.placement, node) for node in nodes) < 2:
        return ""
    return (
        f"service {spec.annotations.name} writes to {', '.join(data)} on its node,"
        " but can be restarted on another one without that data"
    )


def is_data(mount: specs_pb2.Mount) -> bool:
    """Return whether a mount can hold data that outlives the task."""
    if mount.read_only or not mount.source:
        return False
    if mount.type == specs_pb2.MOUNT_TYPE_BIND:
        return not (f"{mount.source}/".startswith(_SYSTEM_PATHS) or mount.source.endswith(".sock"))
    return mount.type == specs_pb2.MOUNT_TYPE_VOLUME


def is_local_data(mount: specs_pb2.Mount) -> bool:
    """Return whether a mount can hold data that exists only on the task's node."""
    driver = mount.volume_options.driver_config
    return (
        is_data(mount)
        and not is_shared_storage(driver.name, driver.options)
        and not driver.options.get("type", "").startswith("tmpfs")
    )


def is_shared_storage(driver: str, options: Mapping[str, str]) -> bool:
    """Return whether a volume with this driver may keep its data outside its node."""
    return driver not in {"", "local"} or is_shared_filesystem(options.get("type", ""))


def is_shared_filesystem(kind: str) -> bool:
    """Return whether a type of filesystem, such as ``nfs4``, keeps its data on other hosts."""
    return kind.removeprefix("fuse.").startswith(_NETWORK_FILESYSTEMS)
