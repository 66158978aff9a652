"""Finds problems with the nodes and managers of a cluster. This module does no I/O."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Final

from swarm.contract import AGENT_VERSION_LABEL, ENGINE_PROBLEM_LABEL
from swarm.model import Node, NodeState, Reachability, SlotHome, Task, TaskState
from swarm.reports.facts import NodeFacts
from swarm.reports.homes import status_of
from swarm.reports.problems import Problem
from swarm.reports.restore import NOT_CONNECTED, is_unseen, reconnect_command, replace_command
from swarm.reports.stalls import Part, Stall, explain
from swarm.settings.local_data import unprotected_data
from swarm.status_messages import is_refusal, reports_clone
from swarmctl.diagnose.check import START_DAEMON, Check, Remedy, failed, note, passed, warning
from swarmctl.diagnose.health.cluster_facts import ClusterFacts
from swarmctl.text import listed

_PLAIN_NAME: Final = re.compile(r"(?!self$)\w[\w.-]*", re.ASCII)


def judge_nodes(facts: ClusterFacts) -> Iterator[Check]:
    for name, node in facts.nodes.items():
        yield from (check.about(node=node.id) for check in _judge_node(facts, name, node))


def judge_problem(check: str, node: str, problem: Problem) -> Check:
    """Return a failed check for a node that cannot run tasks."""
    remedy = problem.remedy or "see 'journalctl -u swarm' on that node"
    return failed(check, f"{node} gets no tasks: {problem.text}", remedy, "cut-off").verbatim()


def judge_engine(node: str, problem: Problem) -> Check:
    """Return a failed check for a node whose container engine is down."""
    remedy = problem.remedy or "start the engine"
    return failed("engine", f"{node} runs no images: {problem.text}", remedy).verbatim()


def judge_stalls(node: str, stalls: Iterable[Stall]) -> Iterator[Check]:
    """Yield a failed check for each stalled part of a node's manager."""
    for stall in stalls:
        if stall.part != Part.DATAPLANE:  # The node's status already reports the data plane.
            problem = explain(stall.part)
            text = f"{node} has been stalled for at least {stall.seconds:.0f} s: {problem.text}"
            yield replace(
                failed("progress", text, problem.remedy, "stalled").verbatim(),
                title=f"{node} is stalled",
            )


def judge_managers(facts: ClusterFacts) -> Check:
    total = 0
    lost = []
    for name, node in facts.nodes.items():
        if node.manager_status is not None:
            total += 1
            if node.manager_status.reachability is not Reachability.REACHABLE:
                lost.append(name)
    reachable = total - len(lost)
    needed = 1 if facts.has_etcd else total // 2 + 1
    if lost:
        report = warning if reachable > needed else failed
        silent = [name for name in lost if name not in facts.stalls]
        fix = f"end the stall on {listed(lost)}"
        if silent:
            fix = (
                f"start the daemon on {listed(silent)}, and check that TCP 2377 is open there"
                " (or the port of its --listen-addr)"
            )
        text = f"only {reachable} of {total} managers can be reached: the swarm needs {needed}"
        return report("managers", text, fix)
    if total == 2 and not facts.has_etcd:
        return note(
            "managers",
            "there are 2 managers, so the swarm cannot be changed while one of them is down",
            "promote a third node with 'swarm node promote NODE', or demote one",
        )
    return passed("managers", f"{reachable} reachable; {reachable - needed or 'none'} may fail")


def status_problem(message: str, reported: Problem | None) -> Problem:
    """Return the problem in a node's status message, preferring the agent's own report of it.

    The message is the only source for a node that does not answer.
    """
    if reported is not None and message.startswith(reported.text):
        return reported
    separator = ". " if ". " in message else ": "
    return split_status(message, separator)


def split_status(message: str, separator: str) -> Problem:
    """Split a status message whose remedy, if any, follows the last separator."""
    text, found, remedy = message.rpartition(separator)
    if not found:
        return Problem(text=message)
    return Problem(text=text, remedy=remedy)


def _judge_node(facts: ClusterFacts, name: str, node: Node) -> Iterator[Check]:
    state = node.status.state
    message = node.status.message
    engine = node.description.engine if node.description else None
    answer = facts.answers.get(name, NodeFacts())
    if is_refusal(message):
        problem = split_status(message, "; ")
        yield failed("nodes", f"{name} is {problem.text}", problem.remedy, "refused").verbatim()
    elif state is NodeState.DISCONNECTED and message:
        yield judge_problem("nodes", name, status_problem(message, answer.status_problem))
    elif state is NodeState.DOWN:
        yield _judge_lost(facts, name, node)
    elif is_unseen(node):
        text = f"{name} is {state.name.lower()}: {NOT_CONNECTED}"
        start, commands = _how_to_return(facts, name, node)
        yield failed("nodes", text, f"if this lasts, {start}", "down").with_commands(*commands)
    elif state is not NodeState.READY:
        text = f"{name} is {state.name.lower()}: {message or 'it has not connected yet'}"
        yield failed("nodes", text, f"if this lasts, run 'swarm doctor' on {name}", "down")
    elif engine and engine.labels.get(ENGINE_PROBLEM_LABEL):
        problem = status_problem(engine.labels[ENGINE_PROBLEM_LABEL], answer.engine_problem)
        yield judge_engine(name, problem)
    if reports_clone(message):
        problem = split_status(message, ". ")
        yield failed("nodes", f"{name}: {problem.text}", problem.remedy, "clone").verbatim()


def _judge_lost(facts: ClusterFacts, name: str, node: Node) -> Check:
    """Report a down node and the effects. Advise its removal only if no slot depends on it."""
    status = status_of(SlotHome(node_id=node.id), facts.nodes.values())
    homes = [home for home in facts.homes if home.node_id == node.id]
    reason = NOT_CONNECTED if is_unseen(node) else node.status.message or "no heartbeat"
    sentences = [f"{name} is down: {reason}"]
    if status.successor:
        sentences.append(f"A host named {status.hostname} {status.problem}")
    if homes:
        sentences.append(f"It has the data of {listed(map(_slot_name, homes))}")
    text = ". ".join((*sentences, *_fate_of_tasks(facts, node)))
    start, commands = _how_to_return(facts, status.hostname, node)
    needed = [home for home in homes if facts.is_in_use(home)]
    if needed:
        slots = listed(map(_slot_name, needed))
        fix = f"{start}. Removing the node would not start {slots}"
        if status.successor:
            command = replace_command(node.id, status.successor)
            fix = f"give {slots} a new home before you remove the old node: {command}"
            commands = (command,)
        return failed("nodes", text, fix, "down").with_commands(*commands)
    # Without --force, the command is refused if the node has returned in the meantime.
    reference = name if name == status.hostname and _PLAIN_NAME.fullmatch(name) else node.id
    command = f"swarm node rm {reference}"
    if node.manager_status is not None:
        command = f"swarm node demote {reference} && {command}"
    condition = "if it is the same host" if status.successor else f"{start}. If it will not return"
    check = failed("nodes", text, f"{condition}, run '{command}'", "down")
    return check.with_commands(*commands).cured_by(command)


def _how_to_return(facts: ClusterFacts, host: str, node: Node) -> Remedy:
    """Return the advice that brings an absent node back."""
    engine = node.description.engine if node.description else None
    is_docker = engine is not None and AGENT_VERSION_LABEL not in engine.labels
    if not is_unseen(node):
        command = "systemctl start docker" if is_docker else START_DAEMON
    elif is_docker:
        leave, token = "docker swarm leave", "swarm join-token worker"
        return Remedy(f"run '{leave}' on {host}, and then the output of '{token}'", (leave, token))
    else:
        statuses = (other.manager_status for other in facts.nodes.values())
        leader = next((status.addr for status in statuses if status and status.leader), "ADDRESS")
        command = reconnect_command(leader)
    return Remedy(f"check that {host} is up, and run '{command}' there", (command,))


def _fate_of_tasks(facts: ClusterFacts, node: Node) -> Iterator[str]:
    """Yield messages that describe what happened to the tasks of a lost node."""
    tasks = [
        task
        for task in facts.tasks
        if task.node_id == node.id and task.status.state in {TaskState.RUNNING, TaskState.ORPHANED}
    ]
    fates: dict[str, set[str]] = {}
    for task in tasks:
        if fate := _fate(facts, task):
            name = task.service_annotations.name
            if task.slot:
                name += f".{task.slot}"
            fates.setdefault(fate, set()).add(name)
    if any(task.spec.attachment is not None for task in tasks):
        fates.setdefault("Not replaced", set()).add("its standalone containers")
    yield from (f"{fate}: {listed(names)}" for fate, names in sorted(fates.items()))
    if tasks:
        yield "If the host itself is up, its containers may still be running"


def _fate(facts: ClusterFacts, task: Task) -> str:
    service = facts.services.get(task.service_id)
    if service is None or service.job_status or task.desired_state is TaskState.REMOVE:
        return ""
    has_data = bool(unprotected_data(service.spec) or facts.homes_of(service))
    tasks = facts.tasks_of(service)
    if task.slot and any(other.slot == task.slot and facts.is_running(other) for other in tasks):
        if has_data:
            return "Running elsewhere, without the data on this node"
        return "Running elsewhere"
    if has_data:
        return "Not replaced, with data on this node"
    return "Not replaced"


def _slot_name(home: SlotHome) -> str:
    return f"{home.service}.{home.slot}"
