"""The deprecated module ``swarm.scheduler.wire``, replaced by :mod:`swarm.scheduler.codec`."""

from __future__ import annotations

from typing import Any

from swarm.api import codec
from swarm.api.overswarm.v1 import scheduler_pb2
from swarm.errors import WireError
from swarm.model import TaskState
from swarm.scheduler import Refusal, TaskPlacement
from swarm.scheduler import codec as current

placing_from = current.decode_create_tasks
result_from = current.decode_result
result_to = current.encode_result
update_from = current.decode_update
update_to = current.encode_update


def placement_to(placement: TaskPlacement) -> Any:
    return codec.encode(placement)


def placement_from_untrusted(message: scheduler_pb2.TaskPlacement) -> TaskPlacement:
    state = task_state_untrusted(message.desired_state or TaskState.RUNNING)
    return codec.decode(TaskPlacement, message, desired_state=state)


def task_state_untrusted(value: int) -> TaskState:
    try:
        return TaskState(value)
    except ValueError as error:
        raise WireError(f"{value} is not a task state") from error


def refusal_to(refusal: Refusal) -> Any:
    return current.encode_result(refusal).refused


def refusal_from(message: scheduler_pb2.Refusal) -> Refusal:
    return codec.decode(Refusal, message)
