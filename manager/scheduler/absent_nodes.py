"""Names the absent nodes that an update waits for, or leaves out. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterable

from manager.cluster.nodes import engine_of
from manager.cluster.tasks import is_active, is_pull_only, may_be_running, runtime_of
from manager.scheduler.phases import Effect
from manager.scheduler.slots import Slot
from manager.scheduler.updates import Update
from manager.store import View, name_of
from swarm.contract import ENGINE_PROBLEM_LABEL
from swarm.model import Node, Task, TaskState
from swarm.presence import is_down_with_keeper, meaning_of
from swarm.reports.rollout import RolloutWait, WaitCause


def awaited_node(view: View, update: Update, slots: Iterable[Slot]) -> RolloutWait | None:
    """Return the wait for the first node that must act before an update can complete, but cannot.

    Its tasks still count as running, so the update is not complete while one of them is outdated,
    or has yet to start or stop.
    """
    for slot in slots:
        for task in slot.tasks:
            if not may_be_running(view, task) or is_pull_only(task):
                continue
            node = view.nodes.require(task.node_id)
            problem = why_unable(node, task)
            if problem and _needs_node(update, slot, slot.planned(task), node):
                return node_wait(node, problem)
    return None


def node_wait(node: Node, problem: str) -> RolloutWait:
    text = f"waiting for node {name_of(node) or node.id}: {problem}"
    return RolloutWait(WaitCause.NODE, text, node_id=node.id)


def left_out(view: View, slots: Iterable[Slot]) -> str:
    """Return the end of a global update's final message, if nodes that are down keep old tasks."""
    nodes = [
        view.nodes.require(slot.key.node_id)
        for slot in slots
        if slot.key.node_id and slot.is_stranded and slot.is_outdated
    ]
    if not nodes:
        return ""
    name = name_of(nodes[0]) or nodes[0].id
    if len(nodes) == 1:
        return f" without node {name}, which is down; its task is replaced when it returns"
    return (
        f" without {name} and other nodes that are down; their tasks are replaced when they return"
    )


def why_unable(node: Node, task: Task) -> str:
    """Return why a node cannot start or stop a task, or an empty string if it can."""
    if not meaning_of(node).runs_tasks:
        if not is_down_with_keeper(node):
            return "it is down"
        # A drain is no remedy here, because it would stop the tasks that cannot move.
        return (
            "it is down, and its daemon is stopped, restarting or locked. "
            "Run 'systemctl start swarm' or 'swarm unlock' there"
        )
    if not meaning_of(node).takes_orders:
        return node.status.message or "it has not connected yet"
    if runtime_of(task.spec) != "container":
        return ""
    return engine_of(node.description).labels.get(ENGINE_PROBLEM_LABEL, "")


def _needs_node(update: Update, slot: Slot, task: Task, node: Node) -> bool:
    if slot.key.node_id and slot.is_outdated and is_active(task):
        return True  # the slot of a global service cannot move
    is_stopping = task.status.state is TaskState.RUNNING and not is_active(task)
    if is_stopping and not meaning_of(node).takes_orders:
        return True  # The task keeps running until its node returns.
    return Effect.UNDER_WAY in update.effects(slot) and task.status.state < task.desired_state
