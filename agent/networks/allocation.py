"""Obtains addresses for this node's containers from the managers.

``AttachNetwork`` creates a task without a service: an attachment. The manager allocates its
addresses and sends it with this node's assignments. They stay allocated until ``DetachNetwork``.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from typing import Final

import structlog

from agent.session.service import Session
from agent.watched import Changes
from swarm.errors import (
    DeadlineError,
    HostError,
    NotFoundError,
    PreconditionError,
    StaleError,
    SwarmError,
    UnavailableError,
)
from swarm.model import (
    ContainerStatus,
    NetworkAttachment,
    NodeAvailability,
    Task,
    TaskState,
    TaskStatus,
)
from swarm.reports.session import explain_no_session
from swarm.util.ip import parse_interface

ATTACH_TIMEOUT: Final = 20.0
"""Timeout for allocating an address, in seconds. Docker engines use the same value."""

SESSION_TIMEOUT: Final = 5.0
"""Maximum time to wait for a session with a manager, in seconds."""

RETRY: Final = 1.0
"""Seconds between two attempts to request or release an attachment."""

RELEASE_POLL: Final = 0.5
"""Polling interval in seconds for the session's state while waiting for releases."""

log = structlog.get_logger(component="networks")


class Allocations:
    """Requests container addresses from the managers, and releases them.

    Releases are not saved: after a restart, a task without an endpoint is released again.

    Attributes:
        availability: the node's. Docker's managers allocate nothing unless it is active.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self.availability = NodeAvailability.ACTIVE
        self._waiting: dict[str, asyncio.Future[Task]] = {}
        self._releases: asyncio.Queue[str] = asyncio.Queue()
        self._releasing: set[str] = set()
        self._assignments = Changes()

    async def allocate(self, target: str, container_id: str, addresses: tuple[str, ...]) -> Task:
        """Allocate ``addresses`` on a network, or any free ones, and return their task.

        Raises:
            UnavailableError: no manager can be reached, or the swarm has no leader, or its
                managers wait for the node to be active.
            DeadlineError: the manager did not allocate them in time.
            SwarmError: the manager refused.
        """
        try:
            async with asyncio.timeout(SESSION_TIMEOUT):
                await self._session.active(urgent=True)
        except TimeoutError as error:
            raise UnavailableError(explain_no_session(self._session.last_error)) from error
        lost: SwarmError | None = None
        try:
            async with asyncio.timeout(ATTACH_TIMEOUT):
                try:
                    return await self._request(target, container_id, addresses)
                except (UnavailableError, StaleError) as error:
                    lost = error
                return await self._repeat(target, container_id, addresses)
        except TimeoutError as error:
            if reason := self._session.last_error:
                raise UnavailableError(explain_no_session(reason)) from error
            if lost is not None:
                raise UnavailableError(str(lost)) from error
            if self.availability is not NodeAvailability.ACTIVE:  # as with Docker's managers
                raise UnavailableError(
                    f"this node's availability is {self.availability.name.lower()}, and its "
                    "managers assign it no addresses: make it active"
                ) from error
            raise DeadlineError(
                f"attaching to network {target} failed: the manager did not assign an address "
                f"within {ATTACH_TIMEOUT:.0f} s"
            ) from error

    async def is_of_running_task(self, network_id: str, ip: str, seconds: float) -> bool:
        """Return whether a service task on this node has an address. Wait a while to know them."""
        session = self._session
        await session.changes.until(lambda: session.has_all_tasks, seconds)
        return any(
            address.partition("/")[0] == ip
            for task in session.tasks()
            if task.spec.attachment is None and task.status.state is TaskState.RUNNING
            for assigned in task.networks
            if assigned.network.id == network_id
            for address in assigned.addresses
        )

    async def _request(self, target: str, container_id: str, addresses: tuple[str, ...]) -> Task:
        task_id = await self._session.attach_network(target, container_id, addresses)
        try:
            return await self._assigned(task_id)
        except BaseException:
            self.release(task_id)
            raise

    async def _repeat(self, target: str, container_id: str, addresses: tuple[str, ...]) -> Task:
        """Retry an allocation whose response was lost.

        If the first request took effect, its task arrives with the assignments and is used.
        """

        def arrived() -> list[Task]:
            tasks = (
                candidate
                for candidate in self._session.tasks()
                if candidate.id not in self._releasing
            )
            return [
                candidate
                for candidate in tasks
                if _fulfils(candidate, target, container_id, addresses)
            ]

        task = None
        try:
            while task is None:
                await self._session.active(urgent=True)
                if await self._assignments.until(arrived, RETRY):
                    task = arrived()[0]
                    continue
                try:
                    task = await self._request(target, container_id, addresses)
                except (UnavailableError, StaleError):
                    continue
                except SwarmError:  # An earlier attempt may have taken the addresses.
                    if not addresses or not await self._assignments.until(arrived, RETRY):
                        raise
            return task
        finally:
            for other in arrived():
                if task is None or other.id != task.id:
                    self.release(other.id)

    async def _assigned(self, task_id: str) -> Task:
        """Wait until a task has its addresses."""
        task = self._session.task(task_id)
        if task is None or not _is_allocated(task):
            self._waiting[task_id] = asyncio.get_running_loop().create_future()
            try:
                task = await self._waiting[task_id]
            finally:
                del self._waiting[task_id]
        if task.status.state >= TaskState.COMPLETE:
            reason = task.status.err or f"the attachment was {task.status.state.name.lower()}"
            raise PreconditionError(reason)
        return task

    def task_assigned(self, task: Task) -> bool:
        """Deliver an assigned task to the attach waiting for it. Return False if there is none."""
        self._assignments.notify()
        waiting = self._waiting.get(task.id)
        if waiting is not None and not waiting.done() and _is_allocated(task):
            waiting.set_result(task)
        return waiting is not None

    def task_removed(self, task_id: str) -> None:
        waiting = self._waiting.get(task_id)
        if waiting is not None and not waiting.done():
            waiting.set_exception(PreconditionError("the manager withdrew the attachment"))

    def report(self, task_id: str, state: TaskState, container_id: str, err: str = "") -> None:
        status = TaskStatus(
            timestamp=time.time_ns(),
            state=state,
            message=state.name.lower(),
            err=err,
            container=ContainerStatus(container_id=container_id),
        )
        self._session.report(task_id, status)

    def release(self, task_id: str) -> None:
        """Release an attachment as soon as a manager can be reached."""
        self._releasing.add(task_id)
        self._releases.put_nowait(task_id)

    async def release_now(self, task_id: str) -> None:
        """Release an attachment, and wait until its addresses are free.

        Errors from the manager are propagated.
        """
        with contextlib.suppress(NotFoundError):
            await self._session.detach_network(task_id)
        self._session.forget(task_id)

    async def wait_released(self, within: float) -> None:
        """Wait up to ``within`` seconds for the managers to confirm all releases.

        The wait ends early if the session has failed.
        """
        for _ in range(math.ceil(within / RELEASE_POLL)):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(RELEASE_POLL):
                    return await self._releases.join()
            if self._session.last_error:
                break
        log.warning("attachments.unreleased")
        return None

    async def run(self) -> None:
        """Process queued releases until cancelled."""
        while True:
            task_id = await self._releases.get()
            try:
                await self._release(task_id)
                log.info("attachment.released", task=task_id)
            except NotFoundError:
                pass  # the manager has already deleted it
            except SwarmError as error:
                log.warning("attachment.release.failed", task=task_id, reason=str(error))
            self._session.forget(task_id)
            self._releasing.discard(task_id)
            self._releases.task_done()

    async def _release(self, task_id: str) -> None:
        while True:
            await self._session.active()
            try:
                return await self._session.detach_network(task_id)
            except (UnavailableError, DeadlineError, StaleError) as error:
                log.info("attachment.release.delayed", task=task_id, reason=str(error))
                await asyncio.sleep(RETRY)


def _is_allocated(task: Task) -> bool:
    state = task.status.state
    has_address = bool(task.networks and task.networks[0].addresses)
    return state >= TaskState.COMPLETE or (state >= TaskState.ASSIGNED and has_address)


def _fulfils(task: Task, target: str, container_id: str, addresses: tuple[str, ...]) -> bool:
    """Return whether a task is a live, allocated attachment that matches a request."""
    if task.spec.attachment is None or task.spec.attachment.container_id != container_id:
        return False
    if not _is_allocated(task) or max(task.status.state, task.desired_state) > TaskState.RUNNING:
        return False
    assigned = task.networks[0]
    network = assigned.network
    allocated = {parse_interface(address).ip for address in allocated_addresses(assigned)}
    requested = {parse_interface(address).ip for address in addresses}
    is_target = network.id.startswith(target) or network.spec.annotations.name == target
    return is_target and requested <= allocated


def allocated_addresses(assigned: NetworkAttachment) -> tuple[str, ...]:
    """Return an endpoint's addresses in CIDR form, with IPv4 first.

    As in Docker engines, only the last IPv4 address is used.

    Raises:
        HostError: the manager sent no usable address.
    """
    try:
        addresses = [parse_interface(address) for address in assigned.addresses]
    except ValueError as error:
        raise HostError(f"the manager sent a malformed address: {error}") from error
    if not addresses:
        raise HostError("the manager sent no address")
    ipv4 = [str(address) for address in addresses if address.version == 4]
    ipv6 = [str(address) for address in addresses if address.version == 6]
    return tuple(ipv4[-1:] + ipv6)
