"""Says how two tasks on one node are related. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterable

from swarm.model import Task, TaskState
from swarm.specs import container_of


def have_same_service(task: Task, other: Task) -> bool:
    """Return whether two tasks belong to one service, which may have been created again."""
    # A task that was found in the runtime has only the ID of its service.
    has_same_id = task.service_id == other.service_id
    return has_same_id or task.service_annotations.name == other.service_annotations.name


def _is_successor(task: Task, old: Task) -> bool:
    """Return whether a task is to take over the slot of an old one."""
    has_same_slot = (task.service_id, task.slot) == (old.service_id, old.slot)
    return has_same_slot and task.id != old.id and task.desired_state <= TaskState.RUNNING


def _written_sources(task: Task) -> set[str]:
    """Return the volumes and host paths to which a task can write, and others could too.

    An anonymous volume counts as "" if it has a driver's options, which may name a share.
    """
    writable = (mount for mount in container_of(task.spec).mounts if not mount.read_only)
    return {
        mount.source
        for mount in writable
        if mount.source or mount.volume_options.driver_config.options
    }


def may_share_data(task: Task, other: Task) -> bool:
    """Return whether two tasks may write to the same volume or host path."""
    if other.spec.container is None:  # It was found in the engine, so its mounts are unknown.
        return bool(_written_sources(task))
    return not _written_sources(task).isdisjoint(_written_sources(other))


def may_start_beside_successor(old: Task, neighbours: Iterable[Task]) -> bool:
    """Return whether a late start of an old task could not write to its successor's volumes.

    A successor that is not among the node's own tasks may have any volume.
    """
    if old.desired_state is TaskState.REMOVE or not _written_sources(old):
        return True
    successors = [task for task in neighbours if _is_successor(task, old)]
    return bool(successors) and not any(may_share_data(task, old) for task in successors)
