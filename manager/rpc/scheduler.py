"""The Scheduler API, through which external schedulers manage tasks and watch the cluster.

Task IDs are derived from the request ID, so a retry finds the tasks of the first attempt.
"""

from __future__ import annotations

import hashlib
from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import aclosing, suppress
from typing import Final

import structlog

from manager.cluster.changes import BATCH_SIZE
from manager.cluster.placement import place_tasks, placed, set_desired_state
from manager.cluster.service_spec import MAX_SPEC
from manager.cluster.services import has_external_scheduler, leave_to_external_scheduler
from manager.cluster.tasks import delete_task, remove_task
from manager.rpc.access import Caller, derived_id
from manager.rpc.passwords import hide_passwords
from manager.rpc.requests import MAX_ID, StoreClient
from manager.rpc.watch import Watches, WatchFilter
from manager.store import RepeatedError, Transaction
from swarm.api import codec
from swarm.api.overswarm.v1 import scheduler_pb2 as pb
from swarm.contract import SCHEDULER_LABEL
from swarm.errors import InvalidArgumentError, WireError
from swarm.model import TaskState
from swarm.scheduler.codec import encode_result, encode_update
from swarm.scheduler.model import PlacedTask, PlacementResult, Refusal, RefusalReason, TaskPlacement

MAX_PLACEMENTS: Final = 1000
"""Maximum number of task placements per request."""

MAX_TASKS: Final = 2000
"""Maximum number of tasks whose state one request may change."""

_DESIRED_STATES: Final[frozenset[int]] = frozenset(
    {TaskState.READY, TaskState.RUNNING, TaskState.SHUTDOWN, TaskState.REMOVE}
)

log = structlog.get_logger(__name__)


class _RollbackError(Exception):
    """Raised to roll back a transaction while keeping its placement results."""

    def __init__(self, results: tuple[PlacementResult, ...]) -> None:
        super().__init__()
        self.results = results


class Scheduler:
    """Serves external schedulers (``overswarm.v1.Scheduler``)."""

    def __init__(self, client: StoreClient) -> None:
        self._client = client
        self._store = client.store
        self._watches = Watches(client)

    async def CreateTasks(
        self, request: pb.CreateTasksRequest, caller: Caller
    ) -> pb.CreateTasksResponse:
        placements = _placements_untrusted(request.placements)
        key = _request_key(caller, "CreateTasks", request.request_id)
        task_ids = [derived_id(f"{key}/{number}") for number in range(len(placements))]
        response = pb.CreateTasksResponse()
        results: list[PlacementResult] = []
        for part_key, part in _parts(key, len(placements), atomic=request.atomic):
            results += await self._create(
                caller, part_key, placements[part], task_ids[part], response, atomic=request.atomic
            )
        response.results.extend(map(encode_result, results))
        response.version = self._version_of(results)
        return response

    async def _create(
        self,
        caller: Caller,
        key: str,
        placements: Sequence[TaskPlacement],
        task_ids: Sequence[str],
        response: pb.CreateTasksResponse,
        *,
        atomic: bool,
    ) -> Sequence[PlacementResult]:
        """Create tasks in one transaction, and record in ``response`` whether it was committed."""
        contested: list[str] = []

        def build(tx: Transaction) -> tuple[PlacementResult, ...]:
            results = place_tasks(tx, placements, task_ids)
            refused = any(isinstance(result, Refusal) for result in results)
            if refused and (
                atomic or not any(isinstance(result, PlacedTask) for result in results)
            ):
                raise _RollbackError(results)
            contested[:] = _claim_services(tx, results)
            return results

        results: Sequence[PlacementResult]
        try:
            results = await self._client.transact(caller, build, request_key=key)
            response.committed = True
            for name in contested:
                log.warning(
                    "scheduler.external_detected",
                    service=name,
                    detail=f"an external scheduler places the tasks of {name}, so the built-in "
                    "one no longer does; to undo this: "
                    f"service update --label-rm {SCHEDULER_LABEL} {name}",
                )
        except RepeatedError:
            response.committed = response.repeated = True
            return list(map(self._repeated_result, placements, task_ids))
        except _RollbackError as rollback:
            results = [
                result if isinstance(result, Refusal) else None for result in rollback.results
            ]
        for result in results:
            if isinstance(result, Refusal):
                self._watches.refusals.add(result)
        return results

    async def Explain(self, request: pb.ExplainRequest, caller: Caller) -> pb.ExplainResponse:
        """Perform a dry run of CreateTasks and return its results."""
        placements = _placements_untrusted(request.placements)
        task_ids = [
            derived_id(f"{caller.request_key}/{number}") for number in range(len(placements))
        ]

        def build(tx: Transaction) -> None:
            raise _RollbackError(place_tasks(tx, placements, task_ids))

        try:
            await self._store.transact(build)
        except _RollbackError as rollback:
            return pb.ExplainResponse(results=map(encode_result, rollback.results))
        return pb.ExplainResponse()

    async def SetDesiredState(
        self, request: pb.SetDesiredStateRequest, caller: Caller
    ) -> pb.SetDesiredStateResponse:
        task_ids = _task_ids_untrusted(request.task_ids)
        if request.desired_state not in _DESIRED_STATES:
            raise InvalidArgumentError(f"desired state {request.desired_state} cannot be requested")
        state = TaskState(request.desired_state)
        refused: list[Refusal] = []
        key = _request_key(caller, "SetDesiredState", request.request_id)
        for part_key, part in _parts(key, len(task_ids)):

            def build(tx: Transaction, part: slice = part) -> list[Refusal]:
                results = [set_desired_state(tx, task_id, state) for task_id in task_ids[part]]
                return [refusal for refusal in results if refusal is not None]

            with suppress(RepeatedError):
                refused += await self._client.transact(caller, build, request_key=part_key)
        return pb.SetDesiredStateResponse(
            refused=map(codec.encode, refused), version=self._store.index
        )

    async def Release(self, request: pb.ReleaseRequest, caller: Caller) -> pb.ReleaseResponse:
        """Stop tasks and delete them once they have exited, or immediately with ``force``."""
        task_ids = _task_ids_untrusted(request.task_ids)
        key = _request_key(caller, "Release", request.request_id)
        for part_key, part in _parts(key, len(task_ids)):

            def build(tx: Transaction, part: slice = part) -> None:
                for task in filter(None, map(tx.tasks.get, task_ids[part])):
                    if not task.service_id:
                        continue  # an attachment belongs to its node
                    if request.force:
                        delete_task(tx, task)
                    else:
                        remove_task(tx, task)

            with suppress(RepeatedError):
                await self._client.transact(caller, build, request_key=part_key)
        return pb.ReleaseResponse(version=self._store.index)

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

    def _repeated_result(self, placement: TaskPlacement, task_id: str) -> PlacementResult:
        """Reconstruct a placement's result for a retry of a request that was already committed."""
        task = self._store.view.tasks.get(task_id)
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

    def _version_of(self, results: Sequence[PlacementResult]) -> int:
        """Return the version at which watchers see the new tasks."""
        tasks = self._store.view.tasks
        versions = []
        for result in results:
            if isinstance(result, PlacedTask):
                task = tasks.get(result.task_id)
                if task is not None:
                    versions.append(task.meta.version.index)
        return max(versions, default=self._store.index)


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


def _parts(key: str, count: int, *, atomic: bool = False) -> Iterator[tuple[str, slice]]:
    """Split a request for ``count`` tasks into transactions.

    Yield the idempotency key of each transaction and its slice of the tasks.
    """
    size = count if atomic else BATCH_SIZE
    for start in range(0, count, size):
        part_key = f"{key}/{start}" if start else key
        yield part_key, slice(start, start + size)


def _request_key(caller: Caller, method: str, request_id: str) -> str:
    """Return the idempotency key by which the store recognizes a retry of a request."""
    if not request_id:
        return caller.request_key
    if len(request_id) > MAX_ID:
        raise InvalidArgumentError(f"a request id may have at most {MAX_ID} characters")
    return hashlib.sha256(f"{caller.node_id}/{method}/{request_id}".encode()).hexdigest()
