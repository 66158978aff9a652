"""Finds the data that a service stores on its nodes, and would leave behind if a task moved."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from swarm.api.docker.swarmkit import specs_pb2
from swarm.contract import SCHEDULER_LABEL, STICKY_LABEL
from swarm.model import Node, ServiceSpec
from swarm.scheduler.constraints import satisfies
from swarm.settings.label_values import boolean_of, is_on
from swarm.specs import mounts_of

_SYSTEM_PATHS: Final = ("/dev/", "/etc/", "/proc/", "/run/", "/sys/", "/var/run/")
"""System directories whose bind mounts do not count as a service's data."""

_NETWORK_FILESYSTEMS: Final = ("nfs", "cifs", "smb", "ceph", "glusterfs")


def is_sticky(spec: ServiceSpec) -> bool:
    """Return whether each slot of a service stays on the node where it first ran."""
    has_slots = spec.replicated is not None or spec.replicated_job is not None
    return has_slots and is_on(spec.annotations.labels, STICKY_LABEL)


def unprotected_data(spec: ServiceSpec) -> list[str]:
    """Return the volumes and host paths that a replica leaves behind when it moves.

    The result is empty if ``overswarm.sticky`` is set, whether to true or to false.
    """
    if spec.replicated is None or boolean_of(spec.annotations.labels, STICKY_LABEL) is not None:
        return []
    return sorted({mount.source for mount in mounts_of(spec.task) if is_local_data(mount)})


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
    return driver not in {"", "local"} or options.get("type", "").startswith(_NETWORK_FILESYSTEMS)
