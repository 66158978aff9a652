"""Computes the task counts and up-to-date flags for service and task listings.

Source: SwarmKit ``manager/controlapi/service.go`` and ``task.go``.
"""

from __future__ import annotations

from typing import NamedTuple

from manager.cluster.tasks import is_active, is_current, is_live, is_on_down_node, may_be_running
from manager.store import View
from swarm.docker.jobs import job_size
from swarm.model import NodeAvailability, NodeState, Task, TaskState
from swarm.reports.restore import is_unseen
from swarm.scheduler.constraints import satisfies


class TaskCounts(NamedTuple):
    """A service's numbers of desired, running and completed tasks, as shown by ``service ls``."""

    desired: int = 0
    running: int = 0
    completed: int = 0


def is_up_to_date(view: View, task: Task) -> bool:
    """Return whether a task matches the spec of its service, and clients should count it.

    For a global service, the docker command waits for every node that has such a task. Nodes on
    which the service is not going to run are therefore left out.
    """
    service = view.services.get(task.service_id)
    node = view.nodes.get(task.node_id)
    if service is None or not is_current(service, task, node):
        return False
    if service.spec.global_ is None or not task.node_id:
        return True
    if node is None or node.status.state is NodeState.DOWN:
        return False
    is_available = node.spec.availability is NodeAvailability.ACTIVE
    gets_tasks = is_available and satisfies(service.spec.task.placement, node)
    return gets_tasks or (is_active(task) and is_live(task))


def desired_state_for_clients(view: View, task: Task) -> TaskState:
    """Return the desired state that Docker's API shows for a task.

    Docker shuts down the tasks of a node that is down, and tools such as Traefik rely on that to
    skip them. We keep those tasks for the node's return, but must show them in the same way.
    """
    if is_active(task) and is_live(task) and is_on_down_node(view, task):
        return TaskState.SHUTDOWN
    return task.desired_state


def count_tasks(view: View, service_id: str) -> TaskCounts:
    """Count a service's desired, running and completed tasks.

    Unlike in Docker, tasks on a node that is down do not count as running. Neither do those that
    are known only from a backup.
    """
    service = view.services.get(service_id)
    if service is None:
        return TaskCounts()
    tasks = view.tasks.by_service(service_id)
    completed = 0
    if service.job_status is not None:
        tasks = tuple(task for task in tasks if is_current(service, task))
        completed = sum(task.status.state is TaskState.COMPLETE for task in tasks)
    if service.stopped:
        desired = 0
    elif service.spec.replicated is not None:
        desired = service.spec.replicated.replicas
    elif service.spec.replicated_job is not None:
        desired = job_size(service.spec).concurrent
    else:
        desired = sum(
            task.desired_state is TaskState.RUNNING
            and task.status.state is not TaskState.COMPLETE
            and not is_on_down_node(view, task)
            for task in tasks
        )
    return TaskCounts(desired, sum(_is_running(view, task) for task in tasks), completed)


def _is_running(view: View, task: Task) -> bool:
    if task.status.state is not TaskState.RUNNING or not may_be_running(view, task):
        return False
    node = view.nodes.get(task.node_id)
    return node is None or not is_unseen(node)
