"""Keeps the endpoints of this node consistent with what the managers have assigned to it."""

from __future__ import annotations

import structlog

from agent.networks.allocation import Allocations
from agent.networks.networks import Networks
from agent.networks.operations import Operations
from agent.session.service import Session
from swarm.errors import DeadlineError, SwarmError, UnavailableError
from swarm.model import Node, Task, TaskState

log = structlog.get_logger(component="networks")


class ManagerEvents:
    """Handles the managers' updates to this node and its attachments.

    Each event starts an operation, which locks the container and then re-examines its state.
    """

    def __init__(
        self, networks: Networks, session: Session, allocations: Allocations, operations: Operations
    ) -> None:
        self._networks = networks
        self._local = networks.local
        self._session = session
        self._allocations = allocations
        self._operations = operations

    def node_changed(self, node: Node) -> None:
        """Handle an update to this node's own Node object."""
        self._allocations.availability = node.spec.availability
        self._local.ingress.node = node
        if self._local.restored.is_set():
            self._operations.start(self._local.ingress.update())
            for network in (attachment.network for attachment in node.attachments):
                local = self._local.by_id.get(network.id)
                if local is not None and local.is_outdated_by(network):
                    self._operations.start(self._local.follow(network))

    def task_assigned(self, task: Task) -> None:
        """Handle an attachment that is new or has changed."""
        if not self._allocations.task_assigned(task) and self._local.restored.is_set():
            self._operations.start(self._check_task(task))

    def task_removed(self, task_id: str) -> None:
        """Handle a deleted attachment.

        If its endpoint is still connected, allocate its addresses again.
        """
        self._allocations.task_removed(task_id)
        for attachment in self._local.index.by_task[task_id]:
            if attachment.service is None:
                self._operations.start(self._reallocate(attachment.endpoint_id))

    def assignments_complete(self) -> None:
        """Reconcile the endpoints after a manager has sent the complete list of assignments."""
        if self._local.restored.is_set():
            for attachment in self._local.attachments():
                lost = self._session.task(attachment.attachment_id) is None
                if lost and attachment.service is None:
                    self._operations.start(self._reallocate(attachment.endpoint_id))
            self.check_tasks()

    def check_tasks(self) -> None:
        connected = {attachment.attachment_id for attachment in self._local.attachments()}
        for task in self._session.tasks():
            stopping = task.desired_state > TaskState.RUNNING
            if task.spec.attachment is not None and (stopping or task.id not in connected):
                self._operations.start(self._check_task(task))

    async def _check_task(self, task: Task) -> None:
        """Release an unused attachment, or detach its endpoint if the task must stop."""
        if task in self._networks.reservations:
            return
        container_id = "" if task.spec.attachment is None else task.spec.attachment.container_id
        # The id of an engine's container differs from that of its reservation.
        container_id = self._networks.task_container(task.id) or container_id
        async with self._networks.store.lock(container_id):  # an attach may be about to use it
            if self._networks.task_container(task.id) not in {"", container_id}:
                self._operations.start(self._check_task(task))  # It has just been identified.
                return
            for attachment in self._networks.attachments(container_id):
                if attachment.attachment_id == task.id:
                    if task.desired_state > TaskState.RUNNING:
                        await self._networks.detacher.detach_locked(attachment)
                    return
            if self._session.task(task.id) is not None:
                self._allocations.release(task.id)

    async def _reallocate(self, endpoint_id: str) -> None:
        """Reallocate the addresses of an endpoint whose attachment the managers have lost.

        If that is not possible, detach it: the addresses may belong to another endpoint soon.
        """
        async with self._networks.store.locked(endpoint_id) as attachment:
            if attachment is None or self._session.task(attachment.attachment_id) is not None:
                return
            log.warning("attachment.lost", endpoint=endpoint_id, network=attachment.network_id)
            container_id = attachment.container_id
            try:
                task = await self._allocations.allocate(
                    attachment.network_id, container_id, tuple(map(str, attachment.ips))
                )
            except (UnavailableError, DeadlineError):
                return  # repeated after the next complete list of assignments
            except SwarmError as error:
                log.warning("attachment.unavailable", endpoint=endpoint_id, reason=str(error))
                await self._networks.detacher.detach_locked(attachment)
                return
            if set(task.networks[0].addresses) != set(attachment.addresses):
                self._allocations.release(task.id)
                await self._networks.detacher.detach_locked(attachment)
                return
            self._networks.store.amend(attachment, attachment_id=task.id)
            self._allocations.report(task.id, TaskState.RUNNING, attachment.shown_id)
            self._session.forget(attachment.attachment_id)
