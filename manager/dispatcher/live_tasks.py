"""Lists the live tasks of the nodes that may be unable to withdraw a task through gossip.

These are the impaired nodes, and those whose keeper answers. Other nodes keep using what such a
node has announced last, except for the tasks that the list omits. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from functools import cache
from typing import Final

from manager.cluster.tasks import has_unreported_exit, is_active, is_live
from manager.store import View
from swarm.model import Task, TaskState
from swarm.presence import LiveTasks, Presence, presence_of
from swarm.reports.restore import is_unseen

MAX_LISTED_TASKS: Final = 1000
"""Maximum number of tasks in the list, which every node gets. It omits nodes that do not fit."""


def list_live_tasks(view: View, stopping: Mapping[str, Container[str]]) -> LiveTasks:
    """Return the list. ``stopping`` has the tasks that each answering keeper is to stop.

    A stopping task is omitted early only if its service keeps a task on one of these nodes.
    Otherwise its clients either prefer the tasks of healthy nodes already, or have no other.
    """
    stopping = {**_stopping_on_impaired_nodes(view), **stopping}

    @cache
    def keeps_a_task(service_id: str) -> bool:
        tasks = view.tasks.by_service(service_id)
        return any(task.node_id in stopping and _keeps_serving(task) for task in tasks)

    addresses: set[str] = set()
    task_ids: set[str] = set()
    for node_id in sorted(stopping):
        node = view.nodes.get(node_id)
        if node is None or is_unseen(node):  # It may run tasks that are newer than the backup.
            continue
        listed = [
            task.id
            for task in filter(may_be_announced, view.tasks.by_node(node_id))
            if not (task.id in stopping[node_id] and keeps_a_task(task.service_id))
        ]
        if len(task_ids) + len(listed) <= MAX_LISTED_TASKS:
            task_ids.update(listed)
            addresses.add(node.status.keeper.address if node.status.keeper else node.status.addr)
    return LiveTasks(addresses=frozenset(addresses), task_ids=frozenset(task_ids))


def may_be_announced(task: Task) -> bool:
    """Return whether a task belongs to a service, has a network, and may be running."""
    has_endpoints = task.spec.attachment is None and bool(task.networks)
    return has_endpoints and is_live(task) and not has_unreported_exit(task)


def _keeps_serving(task: Task) -> bool:
    return is_active(task) and task.status.state is TaskState.RUNNING and may_be_announced(task)


def _stopping_on_impaired_nodes(view: View) -> dict[str, set[str]]:
    node_ids = [node.id for node in view.nodes if presence_of(node) is Presence.IMPAIRED]
    return {
        node_id: {task.id for task in view.tasks.by_node(node_id) if not is_active(task)}
        for node_id in node_ids
    }
