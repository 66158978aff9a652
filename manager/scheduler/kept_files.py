"""Decides which container's files a slot's next task starts with. This module does no I/O.

A start and a restart keep the files that a replica has written outside its volumes. The managers
name the earlier task in ``SlotState.files_from`` and send the new one to its node, where
:mod:`agent.tasks.kept_files` passes the files on.
"""

from __future__ import annotations

from typing import Final

from manager.cluster.features import lacks
from manager.cluster.tasks import has_run, healthy_since, is_live, is_on_down_node, status_time
from manager.store import View
from swarm.features import Feature
from swarm.model import Node, NodeAvailability, Service, SlotState, Task, TaskState
from swarm.scheduler.constraints import satisfies
from swarm.specs import DEFAULT_MONITOR, container_of

_KILLED: Final = 128
"""Exit codes above this one stand for signals."""


def files_for_successor(task: Task, state: SlotState, *, is_requested: bool) -> str:
    """Return the ID of the task whose files a successor with the same spec gets, or "".

    ``is_requested`` says that a start or restart replaces ``task``. Otherwise, files are passed on
    only to another attempt at that start.
    """
    has_started = has_run(task) or task.status.state is TaskState.STARTING
    if not has_started or (state.files_from and _has_failed_to_start(task)):
        return state.files_from
    can_write = task.spec.container is not None and not container_of(task.spec).read_only
    return task.id if is_requested and can_write else ""


def _has_failed_to_start(task: Task) -> bool:
    """Return whether a task has failed before it was healthy, or has given up soon afterwards."""
    if task.status.state is not TaskState.FAILED:
        return False
    healthy_at = healthy_since(task)
    if healthy_at is None:
        return True
    container = task.status.container
    was_killed = container is not None and container.exit_code > _KILLED
    return not was_killed and status_time(task) - healthy_at < DEFAULT_MONITOR


def node_with_files(view: View, service: Service, state: SlotState) -> Node | None:
    """Return the node for which a slot's next task must wait, because its files are there.

    The files are given up whenever a running task would leave its node: it is lost with that node,
    or the node is drained, removed or excluded.
    """
    task = view.tasks.get(state.files_from)
    if task is None or task.status.state is TaskState.ORPHANED:
        return None
    node = view.nodes.get(task.node_id)
    if (
        node is None
        or lacks(node.description, Feature.KEPT_FILES)
        or (is_live(task) and is_on_down_node(view, task))
        or node.spec.availability is NodeAvailability.DRAIN
        or not satisfies(service.spec.task.placement, node)
    ):
        return None
    return node
