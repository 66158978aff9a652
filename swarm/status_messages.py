"""Reads the facts that statuses record only as text. This module does no I/O.

Docker writes some of these texts, and the store keeps all of them, so they must not change. No
other module may look into the message or error of a task or update.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from swarm.contract import CLONE_PREFIX, ENGINE_WARNING, REFUSED_PREFIX

if TYPE_CHECKING:  # The model takes too long to import for short commands.
    from swarm.model import TaskReason, TaskStatus, UpdateStatus

KEEPS_RESTRICTIONS: Final = "it keeps its restrictions"
_OLD_VERSION: Final = "an old version still runs in "


def is_rebalance(status: UpdateStatus) -> bool:
    """Return whether an update only moves tasks.

    Stored data: before 0.10, only the first word of the message said so.
    """
    return status.rebalance or status.message.startswith("rebalance")


def is_refusal(node_message: str) -> bool:
    """Return whether a node's status message says that the managers refuse the node."""
    return node_message.startswith(REFUSED_PREFIX)


def reports_clone(node_message: str) -> bool:
    """Return whether a node's status message says that another host uses the node's ID."""
    return node_message.startswith(CLONE_PREFIX)


def clone_addresses(node_message: str) -> list[str]:
    """Return the addresses of the clones that a node's status message reports."""
    if not reports_clone(node_message):
        return []
    addresses, _, _ = node_message.removeprefix(CLONE_PREFIX).partition(". ")
    return addresses.split(", ")


def split_obstacle(message: str) -> tuple[str, str]:
    """Split an update's message into its status and its "waiting for ..." clause, if any.

    A clause about an old version is part of neither.
    """
    message, _, _ = message.partition(f"; {_OLD_VERSION}")
    status, separator, obstacle = message.partition("; waiting for ")
    return status, separator and f"waiting for {obstacle}"


def kept_clause(message: str) -> str:
    """Return the end of a rollback's message that says how to lift the restrictions it has kept."""
    status, _ = split_obstacle(message)
    _, separator, advice = status.partition(f"; {KEEPS_RESTRICTIONS}")
    return separator + advice


def describe_old_version(tasks: int) -> str:
    """Return the clause of an update's message that counts the tasks of an earlier spec."""
    return _OLD_VERSION + ("1 task" if tasks == 1 else f"{tasks} tasks")


def names_old_version(message: str) -> bool:
    """Return whether an update's message says that tasks of an earlier spec keep serving."""
    return _OLD_VERSION in message


def split_warnings(message: str) -> tuple[str, list[str]]:
    """Split a task's status message into the message itself and the engine's warnings."""
    text, *warnings = message.split(ENGINE_WARNING)
    return text, warnings


def reason_of(status: TaskStatus) -> TaskReason:
    """Return why a task has ended, from its texts if the status has no typed reason.

    Docker's nodes report no reason, and its managers drop it.
    Stored data: before 0.10, so did ours.
    """
    from swarm.keeper_protocol import EXITED, FINISHED
    from swarm.model import TaskReason, TaskState

    if status.reason:
        return status.reason
    if status.err == EXITED:
        return TaskReason.EXITED_UNATTENDED
    if status.err == FINISHED:
        return TaskReason.FINISHED_UNATTENDED
    if status.state is not TaskState.FAILED:
        return TaskReason.NONE
    if "unhealthy container" in status.err:
        return TaskReason.UNHEALTHY
    has_started = status.message == "started"  # A failed task keeps its last message.
    return TaskReason.RUN_FAILED if has_started else TaskReason.START_FAILED
