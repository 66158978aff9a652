"""Finds backends and DNS names that are not running tasks. This module does no I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from swarm.docker.task_templates import task_name
from swarm.model import Node, NodeState, Task, TaskState
from swarm.reports.facts import AnnouncementFacts
from swarmctl.diagnose.check import Check, failed, warning
from swarmctl.diagnose.health.cluster_facts import ClusterFacts
from swarmctl.text import natural

MAX_EXAMPLES: Final = 3
"""Number of tasks, and of nodes that use them, that one finding names."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Stale:
    """A task that is announced although it does not run. Instances for one task are equal.

    Attributes:
        name: the task's name in DNS.
        node: the host name of the node that announces it, or else its address.
        reason: why it does not count as running.
        is_backend: it gets new connections; otherwise only its name still resolves.
        is_exit_unreported: its process has ended, but its task still counts as running.
        users: the host names of the nodes that have it in their tables.
    """

    name: str
    node: str
    service: str = field(compare=False)
    address: str = field(compare=False)
    reason: str = field(compare=False)
    is_backend: bool = field(compare=False)
    is_node_ready: bool = field(compare=False)
    is_exit_unreported: bool = field(default=False, compare=False)
    users: set[str] = field(compare=False)


def find_stale(
    facts: ClusterFacts, tables: Mapping[str, Sequence[AnnouncementFacts]]
) -> set[Stale]:
    """Compare the nodes' tables, by host name, with the managers' tasks.

    The managers do not know what runs on a node that is not ready, so its tasks count only if it
    has reported their end.
    """
    tasks = _TaskIndex(facts.tasks)
    names = {node.id: name for name, node in facts.nodes.items()}
    hosts = {node.status.addr: name for name, node in facts.nodes.items()}
    hosts |= {answer.data_path_addr: name for name, answer in facts.answers.items()}
    unready = {name for node_id, name in names.items() if node_id not in facts.ready}
    own = {(node, it.name): it for node, table in tables.items() for it in table if it.is_local}
    found: dict[Stale, Stale] = {}
    entries = [(user, entry) for user, table in tables.items() for entry in table]
    for user, entry in sorted(entries, key=lambda pair: not pair[1].is_backend):
        task = tasks.find(entry)
        if entry.is_local:
            node = user
        elif entry.vtep and entry.vtep in hosts:
            node = hosts[entry.vtep]
        else:
            node = (task and names.get(task.node_id)) or entry.vtep or "an unknown node"
        reason = _why_stale(entry, task, own.get((node, entry.name)), is_asked=node in tables)
        is_certain = node not in unready or _has_reported_end(facts.nodes[node], task)
        if reason and is_certain and user not in unready:
            stale = Stale(
                name=entry.name,
                node=node,
                service=entry.service,
                address=entry.address,
                reason=reason,
                is_backend=entry.is_backend,
                is_node_ready=node not in unready,
                is_exit_unreported=task is not None and task.status.state is TaskState.RUNNING,
                users=set(),
            )
            found.setdefault(stale, stale).users.add(user)
    return set(found)


def unchecked_nodes(
    facts: ClusterFacts, tables: Mapping[str, Sequence[AnnouncementFacts]]
) -> list[str]:
    """Return the nodes that are not ready, but whose tasks other nodes use."""
    tasks = _TaskIndex(facts.tasks)
    entries = [entry for table in tables.values() for entry in table if not entry.is_local]
    node_ids = {task.node_id for task in map(tasks.find, entries) if task}
    addresses = {entry.vtep for entry in entries if entry.vtep}
    names = []
    for name, node in facts.nodes.items():
        address = facts.answers[name].data_path_addr if name in facts.answers else node.status.addr
        if node.id not in facts.ready and (node.id in node_ids or address in addresses):
            names.append(name)
    return sorted(names, key=natural)


def _has_reported_end(node: Node, task: Task | None) -> bool:
    if task is None:  # On a node that is down, it may have been orphaned and still run.
        return node.status.state is NodeState.DISCONNECTED
    return TaskState.RUNNING < task.status.state < TaskState.ORPHANED


def _why_stale(
    entry: AnnouncementFacts, task: Task | None, own: AnnouncementFacts | None, *, is_asked: bool
) -> str:
    """Return why an entry is wrong, or "". ``own`` is the entry of its node, if that was asked."""
    state = None if task is None else task.status.state
    if state is not None and state > TaskState.RUNNING:
        return f"its task is in the state {state.name.lower()}"
    if own is not None:
        # A container can outlive its task: in its grace period, or after the managers' restore.
        has_ended = own.has_ended and state in {None, TaskState.RUNNING}
        return "its container has no process" if has_ended else ""
    return "it has no task" if task is None and (is_asked or entry.is_backend) else ""


class _TaskIndex:
    """Finds the task behind an entry: by name, or else by address if its container was renamed."""

    def __init__(self, tasks: Iterable[Task]) -> None:
        self._by_name: dict[str, Task] = {}
        self._by_address: dict[tuple[str, str], Task] = {}
        # Other schedulers may reuse a name, so the tasks that have not ended come last.
        for task in sorted(tasks, key=lambda task: task.status.state <= TaskState.RUNNING):
            name = task_name(task)
            self._by_name[name] = self._by_name[f"{name.removesuffix('.')}.{task.id}"] = task
            for attachment in task.networks if task.status.state <= TaskState.RUNNING else ():
                for address in attachment.addresses:
                    self._by_address[attachment.network.id, address.partition("/")[0]] = task

    def find(self, entry: AnnouncementFacts) -> Task | None:
        task = self._by_address.get((entry.network_id, entry.address))
        if task is not None and task.service_annotations.name != entry.service:
            task = None
        return self._by_name.get(entry.name, task)


def judge_stale(stale: Iterable[Stale], docker_nodes: Collection[str] = ()) -> Iterator[Check]:
    """Yield one check for each node that announces tasks that do not run."""
    by_node = defaultdict(list)
    for task in sorted(stale, key=lambda task: (not task.is_backend, natural(task.name))):
        by_node[task.node].append(task)
    for node, tasks in sorted(by_node.items()):
        examples = "; ".join(map(_describe, tasks[:MAX_EXAMPLES]))
        if len(tasks) > MAX_EXAMPLES:
            examples += f"; and {len(tasks) - MAX_EXAMPLES} more"
        restart = "systemctl restart " + ("docker" if node in docker_nodes else "swarm")
        fix = f"run on {node}: {restart}"
        if not tasks[0].is_node_ready:
            fix = f"make {node} ready again, or run the service on another node"
        elif tasks[0].is_exit_unreported:
            fix = (
                f"the engine of {node} may be busy with that container, because of a blocked log"
                f" driver or a slow unmount; if this lasts for over a minute, {fix}"
            )
        elif users := sorted({user for task in tasks for user in task.users} - {node}, key=natural):
            more = " and other nodes" if len(users) > MAX_EXAMPLES else ""
            listed = ", ".join(users[:MAX_EXAMPLES])
            fix += f"; if the entries remain, restart the daemon of {listed}{more}"
        judge = failed if tasks[0].is_backend else warning
        text = f"{node} announces what does not run: {examples}"
        yield judge("backends", text, fix).with_commands(restart)


def _describe(task: Stale) -> str:
    use = f"is a backend of {task.service}" if task.is_backend else "is still in DNS"
    return f"{task.name} ({task.address}) {use}, but {task.reason}"
