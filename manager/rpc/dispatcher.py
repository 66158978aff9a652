"""The Dispatcher API: sessions and assignments of the nodes; see :mod:`manager.dispatcher`.

Source: SwarmKit ``api/dispatcher.proto``.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from ipaddress import ip_address
from typing import Final

from manager.dispatcher.assignments import Assignments
from manager.dispatcher.dispatcher import Dispatcher, SessionMessage
from manager.rpc.access import Caller
from manager.rpc.requests import required_field
from swarm.api import codec
from swarm.api.docker.swarmkit import dispatcher_pb2 as pb
from swarm.api.docker.swarmkit import types_pb2
from swarm.errors import InvalidArgumentError, UnimplementedError
from swarm.keeper_protocol import KEY_SIZE
from swarm.model import KeeperContact, NodeDescription, Secret, TaskStatus

MAX_DESCRIPTION: Final = 256 * 1024
"""Maximum size of a node description, in bytes. A Docker engine sends about 3 KiB."""

MAX_NAME: Final = 255
"""Length at which host names and engine versions are truncated.

A long value would widen every row of a table.
"""

MAX_PROBLEM: Final = 1024
"""Length at which a node's explanation of why it cannot run tasks is truncated."""

MAX_STATUSES: Final = 4096
"""Maximum number of task statuses per call. Docker engines send one at a time."""

MAX_STATUS_TEXT: Final = 4096
"""Length at which the message and the error of a task status are truncated."""

MAX_STATUS: Final = 64 * 1024
"""Maximum size of a task status, in bytes. This is enough for a thousand published ports."""


class DispatcherService:
    """Serves the nodes' sessions and task assignments (``docker.swarmkit.v1.Dispatcher``)."""

    def __init__(self, dispatcher: Dispatcher) -> None:
        self._dispatcher = dispatcher

    async def Session(
        self, request: pb.SessionRequest, caller: Caller
    ) -> AsyncGenerator[pb.SessionMessage]:
        node = _description_untrusted(required_field(request, "description"))
        messages = self._dispatcher.session(
            caller.node_id,
            request.session_id,
            node,
            caller.address,
            _printable(request.problem),
            request.lease,
            _keeper_untrusted(request.keeper) if request.HasField("keeper") else None,
            request.silence.ToNanoseconds() if request.HasField("silence") else None,
        )
        async with aclosing(messages):
            async for message in messages:
                yield encode_session(message)

    async def Heartbeat(self, request: pb.HeartbeatRequest, caller: Caller) -> pb.HeartbeatResponse:
        response = pb.HeartbeatResponse()
        period = self._dispatcher.heartbeat(caller.node_id, request.session_id)
        response.period.FromNanoseconds(period)
        return response

    async def Assignments(
        self, request: pb.AssignmentsRequest, caller: Caller
    ) -> AsyncGenerator[pb.AssignmentsMessage]:
        messages = self._dispatcher.assignments(caller.node_id, request.session_id)
        async with aclosing(messages):
            async for message in messages:
                yield encode_assignments(message)

    async def Tasks(
        self, request: pb.TasksRequest, caller: Caller
    ) -> AsyncGenerator[pb.TasksMessage]:
        lists = self._dispatcher.tasks(caller.node_id, request.session_id)
        async with aclosing(lists):
            async for tasks in lists:
                yield pb.TasksMessage(tasks=map(codec.encode, tasks))

    async def UpdateTaskStatus(
        self, request: pb.UpdateTaskStatusRequest, caller: Caller
    ) -> pb.UpdateTaskStatusResponse:
        if len(request.updates) > MAX_STATUSES:
            raise InvalidArgumentError(f"there are more than {MAX_STATUSES} task statuses")
        updates = [
            (update.task_id, _status_untrusted(update.status))
            for update in request.updates
            if update.HasField("status")  # engines also send updates without one
        ]
        await self._dispatcher.update_task_status(caller.node_id, request.session_id, updates)
        return pb.UpdateTaskStatusResponse()

    async def UpdateVolumeStatus(
        self, request: pb.UpdateVolumeStatusRequest, caller: Caller
    ) -> pb.UpdateVolumeStatusResponse:
        self._dispatcher.check_session(caller.node_id, request.session_id)
        if request.updates:
            raise UnimplementedError("cluster volumes are not supported")
        return pb.UpdateVolumeStatusResponse()


def _printable(problem: str) -> str:
    """Sanitize a node's problem report so that it prints as one line in a terminal."""
    return "".join(char if char.isprintable() else " " for char in problem[:MAX_PROBLEM])


def _description_untrusted(message: types_pb2.NodeDescription) -> NodeDescription:
    if message.ByteSize() > MAX_DESCRIPTION:
        raise InvalidArgumentError(f"the node description is larger than {MAX_DESCRIPTION} bytes")
    message.hostname = message.hostname[:MAX_NAME]
    if message.HasField("engine"):
        message.engine.engine_version = message.engine.engine_version[:MAX_NAME]
    return codec.decode(NodeDescription, message)


def _keeper_untrusted(message: types_pb2.KeeperContact) -> KeeperContact:
    if len(message.key) != KEY_SIZE:
        raise InvalidArgumentError(f"the keeper's key must have {KEY_SIZE} bytes")
    try:
        # Without a zone, which may be of any length and means nothing on another host.
        address = ip_address(message.address.partition("%")[0])
    except ValueError as error:
        raise InvalidArgumentError("the keeper's address must be an IP address") from error
    return KeeperContact(address=str(address), key=message.key)


def _status_untrusted(message: types_pb2.TaskStatus) -> TaskStatus:
    """Decode a task status from a node and enforce its size limits.

    The size matters because all managers store the status and every client reads it.
    """
    message.message = message.message[:MAX_STATUS_TEXT]
    message.err = message.err[:MAX_STATUS_TEXT]
    if message.reason not in types_pb2.TaskReason.values():
        # The texts stand for a reason of a later release.
        message.ClearField("reason")
    if message.ByteSize() > MAX_STATUS:
        raise InvalidArgumentError(f"a task status is larger than {MAX_STATUS} bytes")
    return codec.decode(TaskStatus, message)


def encode_session(message: SessionMessage) -> pb.SessionMessage:
    return pb.SessionMessage(
        session_id=message.session_id,
        node=codec.encode(message.node),
        managers=map(codec.encode, message.managers),
        network_bootstrap_keys=map(codec.encode, message.keys),
        root_ca=message.root,
        removed_addresses=message.removed_addresses,
        unconfirmed_services=message.unconfirmed_services,
        listed_addresses=sorted(message.live_tasks.addresses),
        live_tasks=sorted(message.live_tasks.task_ids),
    )


def encode_assignments(assignments: Assignments) -> pb.AssignmentsMessage:
    kind = pb.AssignmentsMessage
    message = pb.AssignmentsMessage(
        type=kind.COMPLETE if assignments.complete else kind.INCREMENTAL,
        applies_to=assignments.applies_to,
        results_in=assignments.results_in,
    )
    for file in assignments.files:
        change = message.changes.add(action=pb.AssignmentChange.UPDATE)
        name = "secret" if isinstance(file, Secret) else "config"
        getattr(change.assignment, name).CopyFrom(codec.encode(file))
    for task in assignments.updates:
        change = message.changes.add(action=pb.AssignmentChange.UPDATE)
        change.assignment.task.SetInParent()
        codec.fill(change.assignment.task, task)
    for task_id in assignments.removals:
        change = message.changes.add(action=pb.AssignmentChange.REMOVE)
        change.assignment.task.id = task_id
    for reference in assignments.released:
        change = message.changes.add(action=pb.AssignmentChange.REMOVE)
        getattr(change.assignment, reference.kind).id = reference.id
    return message
