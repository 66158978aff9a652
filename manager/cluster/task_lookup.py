"""Resolves a name or ID given by a user to a running task."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from manager.store import View
from swarm.errors import InvalidArgumentError, NotFoundError, PreconditionError
from swarm.model import Service, Task, TaskState
from swarm.util.lookup import lookup

MAX_NAMED: Final = 5
"""Maximum number of tasks suggested in an error message."""


def running_task(view: View, reference: str) -> Task:
    """Return the running task that ``reference`` identifies.

    The reference is ``SERVICE.SLOT``, ``SERVICE.NODE``, a task's full name or ID, or the name of a
    service with one task.

    A task counts while it waits for its first health check. Of two in a slot, the newer one is
    chosen once it runs.

    Raises:
        NotFoundError: nothing has this name.
        PreconditionError: it has no running task.
        InvalidArgumentError: it has several.
    """
    name, _, place = reference.partition(".")
    service = view.services.get(name) or view.services.find(name)
    if service is None:
        tasks = (task for task in view.tasks.with_id_prefix([reference]) if task.service_id)
        task = lookup("task", reference, tasks, lambda candidate: (candidate.id, ""))
        if task is None:
            raise NotFoundError(f"no such service or task: {reference[:200]}")
        if not _is_running(task):
            raise PreconditionError(f"task {task.id} is not running")
        return task
    running = [
        task
        for task in view.tasks.by_service(service.id)
        if _is_running(task) and (not place or place in _places(view, task))
    ]
    if not running:
        raise PreconditionError(
            f"{reference[:200]} has no running task: see 'swarm service ps {name}'"
        )
    staying = [task for task in running if task.desired_state < TaskState.SHUTDOWN] or running
    if len({task.slot or task.node_id for task in staying}) > 1:
        raise InvalidArgumentError(
            f"{reference} has several tasks; name one: {_names(view, service, staying)}"
        )
    return max(staying, key=lambda task: (task.status.state, task.meta.created_at or 0))


def _is_running(task: Task) -> bool:
    return task.status.state in {TaskState.STARTING, TaskState.RUNNING}


def _hostname(view: View, task: Task) -> str:
    node = view.nodes.get(task.node_id)
    if node is None or node.description is None:
        return task.node_id
    return node.description.hostname or task.node_id


def _places(view: View, task: Task) -> set[str]:
    """Return the suffixes that identify a task in a reference of the form ``SERVICE.SUFFIX``.

    For a task with a slot, a number always means the slot, even if a host has that name.
    """
    own = str(task.slot or task.node_id)
    hostname = _hostname(view, task)
    names = {own, f"{own}.{task.id}", task.node_id}
    return names if task.slot and hostname.isdecimal() else {*names, hostname}


def _names(view: View, service: Service, tasks: Sequence[Task]) -> str:
    distinct = set()
    for task in tasks:
        hostname = "" if task.slot else _hostname(view, task)
        distinct.add((task.slot, hostname))
    places = sorted(distinct)
    names = [f"{service.spec.annotations.name}.{slot or host}" for slot, host in places]
    text = ", ".join(names[:MAX_NAMED])
    if len(names) > MAX_NAMED:
        text += ", ..."
    return text
