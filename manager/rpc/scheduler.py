"""The Scheduler API, through which external schedulers manage tasks and watch the cluster.

Task IDs are derived from the request ID, so a retry finds the tasks of the first attempt.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import aclosing
from functools import partial
from typing import Any, Final

import structlog
from google.protobuf.unknown_fields import UnknownFieldSet

from manager.cluster.placement import placed, set_desired_state
from manager.cluster.scheduler_leases import (
    acquire_lease,
    release_lease,
    renew_lease,
    require_lease,
)
from manager.cluster.service_spec import MAX_SPEC
from manager.cluster.services import has_external_scheduler, leave_to_external_scheduler
from manager.cluster.tasks import delete_task, remove_task
from manager.rpc.access import Caller, derived_id
from manager.rpc.passwords import hide_passwords
from manager.rpc.requests import MAX_ID, StoreClient, required
from manager.rpc.scheduler_requests import ReusedIdError, SchedulerRequest, recording_expiry
from manager.rpc.watch import Watches, WatchFilter
from manager.scheduler.violations import place_checked
from manager.store import Address, Transaction, View, parse_address
from swarm.api import codec
from swarm.api.overswarm.v1 import scheduler_pb2 as pb
from swarm.contract import SCHEDULER_LABEL
from swarm.errors import InvalidArgumentError, WireError
from swarm.model import Annotations, Task, TaskState
from swarm.scheduler.codec import encode_result, encode_update
from swarm.scheduler.model import (
    Conditions,
    Lease,
    PlacedTask,
    PlacementResult,
    Refusal,
    RefusalReason,
    TaskPlacement,
)

MAX_PLACEMENTS: Final = 1000
"""Maximum number of task placements per request."""

MAX_TASKS: Final = 2000
"""Maximum number of tasks whose state one request may change."""

_DESIRED_STATES: Final[frozenset[int]] = frozenset(
    {TaskState.READY, TaskState.RUNNING, TaskState.SHUTDOWN, TaskState.REMOVE}
)
_UNCONDITIONAL: Final = Conditions()

log = structlog.get_logger(__name__)


class Scheduler:
    """Serves external schedulers (``overswarm.v1.Scheduler``)."""

    def __init__(self, client: StoreClient) -> None:
        self._client = client
        self._store = client.store
        self._watches = Watches(client)

    async def CreateTasks(
        self,
        request: pb.CreateTasksRequest,
        caller: Caller,
        conditions: Conditions = _UNCONDITIONAL,
    ) -> pb.CreateTasksResponse:
        placements = _placements_untrusted(request.placements)
        write = SchedulerRequest(self._client, caller, request, conditions)
        task_ids = [derived_id(f"{write.key}/{number}") for number in range(len(placements))]
        response = pb.CreateTasksResponse()
        for key, part in write.split(len(placements), atomic=request.atomic):
            response.MergeFrom(
                await self._create(
                    write, key, placements[part], task_ids[part], atomic=request.atomic
                )
            )
        if not response.repeated:
            response.ClearField("first_results")
        response.version = write.version
        return response

    async def _create(
        self,
        write: SchedulerRequest,
        key: str,
        placements: Sequence[TaskPlacement],
        task_ids: Sequence[str],
        *,
        atomic: bool,
    ) -> pb.CreateTasksResponse:
        """Create tasks in one transaction, and return their part of the response."""
        contested: list[str] = []

        def build(tx: Transaction) -> bytes:
            _check_same_placements(tx, placements, task_ids)
            results = place_checked(tx, placements, task_ids, write.conditions)
            refusals = [result if isinstance(result, Refusal) else None for result in results]
            if all(refusals) or (atomic and any(refusals)):
                tx.discard()
                contested.clear()
                answer = pb.CreateTasksResponse(results=map(encode_result, refusals))
                return answer.SerializeToString()
            contested[:] = _claim_services(tx, results)
            answer = pb.CreateTasksResponse(committed=True, results=map(encode_result, results))
            return answer.SerializeToString()

        outcome = await write.commit(key, build)
        if outcome.repeated:
            return _repeated_response(self._store.view, placements, task_ids, outcome.answer)
        response = pb.CreateTasksResponse.FromString(outcome.answer or b"")
        for name in contested:
            log.warning(
                "scheduler.external_detected",
                service=name,
                detail=f"an external scheduler places the tasks of {name}, so the built-in "
                "one no longer does; to undo this: "
                f"service update --label-rm {SCHEDULER_LABEL} {name}",
            )
        for result in response.results:
            if result.HasField("refused"):
                self._watches.refusals.add(codec.decode(Refusal, result.refused))
        response.first_results.extend(response.results)
        return response

    async def Explain(
        self, request: pb.ExplainRequest, caller: Caller, conditions: Conditions = _UNCONDITIONAL
    ) -> pb.ExplainResponse:
        """Perform a dry run of CreateTasks, and return its results with their violations."""
        placements = _placements_untrusted(request.placements)
        task_ids = [
            derived_id(f"{caller.request_key}/{number}") for number in range(len(placements))
        ]

        def build(tx: Transaction) -> pb.ExplainResponse:
            if conditions.lease is not None:
                require_lease(tx, conditions.lease)
            results = place_checked(tx, placements, task_ids, conditions, report_violations=True)
            tx.discard()
            return pb.ExplainResponse(results=map(encode_result, results))

        async with recording_expiry(self._store):
            return await self._store.transact(build)

    async def SetDesiredState(
        self,
        request: pb.SetDesiredStateRequest,
        caller: Caller,
        conditions: Conditions = _UNCONDITIONAL,
    ) -> pb.SetDesiredStateResponse:
        task_ids = _task_ids_untrusted(request.task_ids)
        if request.desired_state not in _DESIRED_STATES:
            raise InvalidArgumentError(f"desired state {request.desired_state} cannot be requested")
        state = TaskState(request.desired_state)

        def build(part: slice, tx: Transaction) -> bytes:
            results = [set_desired_state(tx, task_id, state) for task_id in task_ids[part]]
            refused = [codec.encode(refusal) for refusal in results if refusal is not None]
            return pb.SetDesiredStateResponse(refused=refused).SerializeToString()

        write = SchedulerRequest(self._client, caller, request, conditions)
        response = pb.SetDesiredStateResponse()
        for key, part in write.split(len(task_ids)):
            outcome = await write.commit_idempotent(key, partial(build, part))
            response.MergeFromString(outcome.answer or b"")
            response.repeated |= outcome.repeated
        response.version = write.version
        return response

    async def Release(
        self, request: pb.ReleaseRequest, caller: Caller, conditions: Conditions = _UNCONDITIONAL
    ) -> pb.ReleaseResponse:
        """Stop tasks and delete them once they have exited, or immediately with ``force``."""
        task_ids = _task_ids_untrusted(request.task_ids)

        def build(part: slice, tx: Transaction) -> bytes:
            for task in filter(None, map(tx.tasks.get, task_ids[part])):
                if not task.service_id:
                    continue  # an attachment belongs to its node
                if request.force:
                    delete_task(tx, task)
                else:
                    remove_task(tx, task)
            return b""

        write = SchedulerRequest(self._client, caller, request, conditions)
        repeated = False
        for key, part in write.split(len(task_ids)):
            outcome = await write.commit_idempotent(key, partial(build, part))
            repeated |= outcome.repeated
        return pb.ReleaseResponse(version=write.version, repeated=repeated)

    async def ConditionalCall(
        self, request: pb.ConditionalCallRequest, caller: Caller
    ) -> pb.ConditionalCallResponse:
        handlers: dict[str, Any] = {
            "create_tasks": self.CreateTasks,
            "set_desired_state": self.SetDesiredState,
            "release": self.Release,
            "explain": self.Explain,
        }
        call = str(request.WhichOneof("call"))
        if call not in handlers:
            raise InvalidArgumentError(f"the request must contain one of {', '.join(handlers)}")
        conditions = _conditions_untrusted(request.conditions, call)
        response = await handlers[call](getattr(request, call), caller, conditions)
        return pb.ConditionalCallResponse(**{call: response})

    async def AcquireLease(
        self, request: pb.AcquireLeaseRequest, caller: Caller
    ) -> pb.AcquireLeaseResponse:
        name = required(request.name, "the name of the lease")
        token = caller.new_id()
        acquire = partial(
            acquire_lease,
            name=name,
            token=token,
            holder=request.holder,
            client_id=caller.node_id,
            duration=request.duration_ns,
        )
        stored = (await self._client.write(caller, acquire)).scheduler_leases.find(name)
        if stored is None or stored.token != token:
            return pb.AcquireLeaseResponse(holder=stored.holder if stored else "")
        lease = pb.Lease(name=name, token=token, version=stored.meta.version.index)
        return pb.AcquireLeaseResponse(lease=lease, holder=stored.holder)

    async def RenewLease(
        self, request: pb.RenewLeaseRequest, caller: Caller
    ) -> pb.RenewLeaseResponse:
        """Extend a lease. Renewals are too frequent for the audit log."""
        lease = _lease_untrusted(request.lease)
        async with recording_expiry(self._store):
            await self._store.transact(lambda tx: renew_lease(tx, lease))
        return pb.RenewLeaseResponse()

    async def ReleaseLease(
        self, request: pb.ReleaseLeaseRequest, caller: Caller
    ) -> pb.ReleaseLeaseResponse:
        lease = _lease_untrusted(request.lease)
        await self._client.write(caller, lambda tx: release_lease(tx, lease))
        return pb.ReleaseLeaseResponse()

    async def Watch(
        self, request: pb.WatchRequest, caller: Caller
    ) -> AsyncGenerator[pb.WatchResponse]:
        wanted = WatchFilter.from_untrusted(request)
        updates = self._watches.watch(wanted, int(request.since))
        async with aclosing(updates):
            async for update in updates:
                message = encode_update(update)
                objects = [
                    getattr(change, str(change.WhichOneof("object"))) for change in message.changes
                ]
                hide_passwords(objects, caller)
                yield message


def _repeated_response(
    view: View, placements: Sequence[TaskPlacement], task_ids: Sequence[str], answer: bytes | None
) -> pb.CreateTasksResponse:
    """Return the response to a retry. ``answer`` is the first one, if it is still known."""
    response = pb.CreateTasksResponse(committed=True, repeated=True)
    for placement, task_id in zip(placements, task_ids, strict=True):
        response.results.append(encode_result(_repeated_result(view, placement, task_id)))
    if answer is None:
        _check_same_placements(view, placements, task_ids)
        response.first_results.extend(response.results)
    else:
        response.first_results.extend(pb.CreateTasksResponse.FromString(answer).results)
    return response


def _repeated_result(view: View, placement: TaskPlacement, task_id: str) -> PlacementResult:
    task = view.tasks.get(task_id)
    if task is not None:
        return placed(task)
    return Refusal(
        reason=RefusalReason.REPEATED,
        message="an earlier call with this request id refused the placement, "
        "or its task was released",
        help="send it again with another request id",
        node_id=placement.node_id,
        service_id=placement.service_id,
        task_id=task_id,
    )


def _check_same_placements(
    view: View, placements: Sequence[TaskPlacement], task_ids: Sequence[str]
) -> None:
    """Raise ReusedIdError if a request without a receipt has created other tasks with these IDs."""
    for placement, task_id in zip(placements, task_ids, strict=True):
        task = view.tasks.get(task_id)
        if task is not None and not _fulfils(task, placement):
            raise ReusedIdError


def _fulfils(task: Task, placement: TaskPlacement) -> bool:
    """Return whether a task is what a placement asks for."""
    annotations = placement.annotations or Annotations()
    return (
        task.service_id == placement.service_id
        and task.node_id == placement.node_id
        and task.slot == placement.slot
        and task.desired_state >= placement.desired_state
        and task.annotations.labels == annotations.labels
        and annotations.name in {"", task.annotations.name}
        and _addresses_of(placement) <= _addresses_of(task)
    )


def _addresses_of(item: Task | TaskPlacement) -> set[Address]:
    addresses: set[Address] = set()
    for network in item.networks:
        addresses.update(parse_address(text) for text in network.addresses if text)
    return addresses


def _claim_services(tx: Transaction, results: Sequence[PlacementResult]) -> Iterator[str]:
    """Mark the services of newly placed tasks as externally scheduled.

    Yield the name of each service that the built-in scheduler managed until now.
    """
    tasks = (tx.tasks.require(task.task_id) for task in results if isinstance(task, PlacedTask))
    for service_id in sorted({task.service_id for task in tasks}):
        service = tx.services.get(service_id)
        if service is not None and not has_external_scheduler(tx, service):
            leave_to_external_scheduler(tx, service)
            yield service.spec.annotations.name


def _placements_untrusted(messages: Sequence[pb.TaskPlacement]) -> list[TaskPlacement]:
    if not messages:
        raise InvalidArgumentError("the request must contain at least one placement")
    if len(messages) > MAX_PLACEMENTS:
        raise InvalidArgumentError(f"a request may have at most {MAX_PLACEMENTS} placements")
    return [_placement_untrusted(number, message) for number, message in enumerate(messages)]


def _placement_untrusted(number: int, message: pb.TaskPlacement) -> TaskPlacement:
    try:
        if message.ByteSize() > MAX_SPEC:
            raise InvalidArgumentError(f"it is larger than {MAX_SPEC} bytes")  # noqa: TRY301
        if not message.node_id:
            raise InvalidArgumentError("node_id is required")  # noqa: TRY301
        if len(message.node_id) > MAX_ID or len(message.service_id) > MAX_ID:
            raise InvalidArgumentError("an id is too long")  # noqa: TRY301
        return codec.decode(TaskPlacement, message)
    except (InvalidArgumentError, WireError) as error:
        raise InvalidArgumentError(f"placement {number}: {error}") from error


def _task_ids_untrusted(task_ids: Sequence[str]) -> list[str]:
    if not task_ids:
        raise InvalidArgumentError("the request must contain at least one task id")
    if len(task_ids) > MAX_TASKS:
        raise InvalidArgumentError(f"a request may name at most {MAX_TASKS} tasks")
    if not all(0 < len(task_id) <= MAX_ID for task_id in task_ids):
        raise InvalidArgumentError(f"a task id must have 1 to {MAX_ID} characters")
    return list(dict.fromkeys(task_ids))


def _conditions_untrusted(message: pb.Conditions, call: str) -> Conditions:
    if len(UnknownFieldSet(message)):
        raise InvalidArgumentError("the leader does not know one of the conditions; upgrade it")
    lease = _lease_untrusted(message.lease) if message.HasField("lease") else None
    conditions = codec.decode(Conditions, message, lease=lease)
    if conditions == _UNCONDITIONAL:
        raise InvalidArgumentError("the request has no condition; set one, or make a plain call")
    has_placements = call in {"create_tasks", "explain"}
    if not has_placements and (conditions.require_empty_slots or conditions.strict):
        raise InvalidArgumentError(f"the only condition that applies to {call} is the lease")
    return conditions


def _lease_untrusted(message: pb.Lease) -> Lease:
    name = required(message.name, "the name of the lease")
    return Lease(name=name, token=required(message.token, "the token of the lease"))
