"""Creates attachment tasks, and inspects and removes tasks of every kind.

A container that an engine runs itself (``docker run --network``) is represented by an attachment
task, which holds its addresses. Tasks of services are created in ``manager.cluster.placement``.

Source: SwarmKit ``manager/resourceapi/allocator.go`` and ``manager/orchestrator/taskreaper``.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from manager.cluster.addresses import (
    allocate_addresses,
    assign_load_balancer,
    free_load_balancers,
)
from manager.cluster.devices import has_access
from manager.cluster.network_spec import check_platform
from manager.cluster.nodes import has_overlay_driver
from manager.cluster.policy import check_node_policy, escapes_limits
from manager.cluster.service_addressing import has_addressing
from manager.store import Transaction, View
from swarm.contract import PULL_ONLY_LABEL
from swarm.errors import (
    InvalidArgumentError,
    NotFoundError,
    PermissionDeniedError,
    PreconditionError,
)
from swarm.model import (
    EndpointSpec,
    Network,
    NetworkAttachment,
    NetworkAttachmentConfig,
    NetworkAttachmentSpec,
    Node,
    Service,
    ServiceSpec,
    Task,
    TaskReason,
    TaskSpec,
    TaskState,
    TaskStatus,
    Version,
)
from swarm.presence import is_down_with_keeper, meaning_of
from swarm.scheduler.constraints import satisfies
from swarm.settings import interfaces
from swarm.specs import container_of
from swarm.status_messages import reason_of
from swarm.util.caching import bytes_cache

_OWN_ENDS: Final = frozenset({TaskState.COMPLETE, TaskState.FAILED, TaskState.REJECTED})


def attach_container(
    tx: Transaction,
    config: NetworkAttachmentConfig,
    *,
    node_id: str,
    container_id: str,
    task_id: str,
) -> Task:
    """Attach a container to a network: create its task with all addresses it needs.

    The node's availability concerns only services. Docker's managers refuse containers on a drained
    node, so one that restarts there stays down.
    """
    network = _attachable_network(tx, config.target)
    node = _overlay_node(tx, node_id)
    check_platform(network, node)
    check_node_policy(network, node)
    attachment = NetworkAttachment(
        network=network,
        addresses=allocate_addresses(tx, network, config.addresses),
        aliases=config.aliases,
        driver_attachment_opts=config.driver_attachment_opts,
    )
    task = tx.create(
        Task(
            id=task_id,
            node_id=node_id,
            spec=TaskSpec(
                attachment=NetworkAttachmentSpec(container_id=container_id),
                networks=(replace(config, target=network.id),),
            ),
            status=TaskStatus(state=TaskState.ASSIGNED, timestamp=tx.now, message="attached"),
            desired_state=TaskState.RUNNING,
            networks=(attachment,),
        )
    )
    assign_load_balancer(tx, node_id, network, from_end=any(config.addresses))
    return task


def delete_task(tx: Transaction, task: Task) -> None:
    """Delete a task, and free its addresses and any load-balancer addresses left unused."""
    tx.delete(task)
    free_load_balancers(tx, task.node_id, [attachment.network for attachment in task.networks])


def remove_task(tx: Transaction, task: Task) -> None:
    """Delete a task that has ended, or ask its node to stop it first."""
    if has_ended(tx, task):
        delete_task(tx, task)
    elif task.desired_state < TaskState.REMOVE:
        tx.update(replace(task, desired_state=TaskState.REMOVE))


def has_ended(view: View, task: Task) -> bool:
    """Return whether a task cannot be running: it has ended, is pending, or has lost its node."""
    return not is_live(task) or task.node_id not in view.nodes


def is_assigned(task: Task) -> bool:
    """Return whether a task was sent to a node."""
    return task.status.state >= TaskState.ASSIGNED


def is_live(task: Task) -> bool:
    """Return whether a task is assigned to a node and has not been reported as ended."""
    return TaskState.ASSIGNED <= task.status.state <= TaskState.RUNNING


def is_active(task: Task) -> bool:
    """Return whether a task's desired state is at most RUNNING, so it is not being stopped."""
    return task.desired_state <= TaskState.RUNNING


def is_started(task: Task) -> bool:
    """Return whether a task's node was told to run it, and has not reported its end."""
    return task.desired_state is TaskState.RUNNING and is_live(task)


def is_on_down_node(view: View, task: Task) -> bool:
    """Return whether a task's node is down, so that the task's status may be out of date."""
    node = view.nodes.get(task.node_id)
    return node is not None and not meaning_of(node).runs_tasks


def may_be_running(view: View, task: Task) -> bool:
    """Return whether a task has not ended, and is on a node whose tasks count as running."""
    return is_live(task) and meaning_of(view.nodes.get(task.node_id)).runs_tasks


def is_pull_only(task: Task) -> bool:
    """Return whether a task only makes its node pull the image, and must never start.

    It stands in for a task that needs the address of a predecessor that is still running.
    """
    return PULL_ONLY_LABEL in task.annotations.labels


def ended_by_itself(task: Task) -> bool:
    """Return whether a task has exited, or could not be started."""
    return task.status.state in _OWN_ENDS


def has_unreported_exit(task: Task) -> bool:
    """Return whether a task's process is gone, but its exit code is unknown. It may be RUNNING."""
    return reason_of(task.status) is TaskReason.EXITED_UNATTENDED


def has_completed_job(task: Task) -> bool:
    """Return whether a job's task has completed. Such a task keeps its desired state."""
    return task.job_iteration is not None and task.status.state is TaskState.COMPLETE


def may_run_command(view: View, task: Task) -> bool:
    """Return whether a task's command may be running, or may yet start.

    On a node that is down, that holds for as long as its keeper can confirm the task's end.
    """
    if is_pull_only(task):
        return False
    has_keeper = is_down_with_keeper(view.nodes.get(task.node_id))
    return may_be_running(view, task) or (has_keeper and is_live(task))


def has_run(task: Task) -> bool:
    """Return whether a task's command has ever started, according to its node's reports."""
    status = task.status
    if status.state is TaskState.FAILED:
        return reason_of(status) in {TaskReason.RUN_FAILED, TaskReason.UNHEALTHY}
    if status.state in {TaskState.RUNNING, TaskState.COMPLETE}:
        return True
    has_container = status.container is not None and bool(status.container.container_id)
    return status.state > TaskState.RUNNING and has_container


def has_started(task: Task) -> bool:
    """Return whether a task's command has run, or its node is starting it."""
    return has_run(task) or task.status.state is TaskState.STARTING


def has_anonymous_volumes(task: Task) -> bool:
    """Return whether a task's node has volumes that pass only to a successor on that node."""
    return task.status.volumes is not None and bool(task.status.volumes.anonymous_paths)


def status_time(task: Task) -> int:
    """Return the time of a task's last status change, preferring the managers' timestamp."""
    return task.status.applied_at or task.status.timestamp or task.meta.updated_at or 0


def healthy_since(task: Task) -> int | None:
    """Return when a task first became healthy, on the clock of :func:`status_time`, or None.

    This is the moment at which Docker reports a task as running: its command has started and has
    passed its health check, but may not listen yet. The time is kept after the task has ended.
    """
    status = task.status
    if status.healthy_at is not None:
        return status.healthy_at
    # Docker nodes do not record this time. Stored data: before 0.10, ours did not either.
    if status.state is TaskState.RUNNING:
        return status_time(task)
    if status.run_time is not None:
        return status_time(task) - status.run_time
    return None


def runtime_of(spec: TaskSpec) -> str:
    """Return a task's runtime: ``container``, ``attachment``, or a generic runtime's kind."""
    if spec.attachment is not None:
        return "attachment"
    return "container" if spec.generic is None else spec.generic.kind


def job_iteration(service: Service) -> Version | None:
    """Return the current iteration of a job, or None if the service is not a job."""
    return None if service.job_status is None else service.job_status.job_iteration


def is_current(service: Service, task: Task, node: Node | None = None) -> bool:
    """Return whether a task matches its service's spec, and so does not need to be replaced.

    Replicas do not affect tasks, nor do labels other than those of :mod:`swarm.settings.addressing`
    and :mod:`swarm.settings.devices`. Neither do placement rules if the task's ``node`` meets the
    constraints, nor registry credentials once it has its image.

    Source: SwarmKit ``manager/orchestrator/task.go``.
    """
    if service.job_status is not None:
        return task.job_iteration == job_iteration(service)
    if task.spec_version is not None and task.spec_version == service.spec_version:
        return True
    if not has_addressing(service.spec, task) or escapes_limits(service.spec, task):
        return False
    if not has_access(service.spec, task) or not _has_interface_names(service.spec, task):
        return False
    if task.endpoint is not None and task.endpoint.spec != service.spec.endpoint:
        default = EndpointSpec()
        if (task.endpoint.spec or default) != (service.spec.endpoint or default):
            return False
    actual = task.spec
    wanted = service.spec.task
    if actual == wanted:
        return True
    if node is not None and is_assigned(task) and satisfies(wanted.placement, node):
        actual = replace(actual, placement=wanted.placement)
    has_image = task.status.state >= TaskState.READY and task.status.state != TaskState.REJECTED
    if has_image and _without_login(actual.container) == _without_login(wanted.container):
        actual = replace(actual, container=wanted.container)
    return actual == wanted


@bytes_cache(maxsize=256)
def _without_login(container: bytes | None) -> bytes:
    message = container_of(TaskSpec(container=container))
    message.ClearField("pull_options")
    return message.SerializeToString(deterministic=True)


def give_up_task(tx: Transaction, task_id: str) -> None:
    """Free the addresses of a task whose node has been down for too long.

    Attachments are deleted. Tasks of services remain as orphaned, for their history.
    """
    task = tx.tasks.get(task_id)
    if task is None:
        return
    if task.spec.attachment is not None:
        delete_task(tx, task)
    elif task.status.state <= TaskState.RUNNING:
        status = replace(
            task.status,
            state=TaskState.ORPHANED,
            timestamp=tx.now,
            message="its node has been down for too long",
        )
        tx.update(replace(task, status=status))


def _attachable_network(tx: Transaction, target: str) -> Network:
    try:
        network = tx.networks.resolve(target)
    except NotFoundError as error:
        raise NotFoundError(f"network {target} not found") from error
    if network.spec.ingress:
        raise InvalidArgumentError(
            f"network {target} is the ingress network; containers cannot attach to it"
        )
    if not network.spec.attachable:
        raise PermissionDeniedError(f"network {target} not manually attachable")
    return network


def _overlay_node(tx: Transaction, node_id: str) -> Node:
    node = tx.nodes.require(node_id)
    if not has_overlay_driver(node.description):
        raise PreconditionError(f"node {node_id} has no overlay network driver")
    return node


def _has_interface_names(spec: ServiceSpec, task: Task) -> bool:
    wanted = interfaces.has_docker_names(spec.annotations.labels)
    return wanted == interfaces.has_docker_names(task.service_annotations.labels)
