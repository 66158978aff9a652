"""Collects tasks' resource usage from their nodes, for the ``stats`` commands and the web page."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, TypeVar

from swarm.model import Task, TaskState
from swarm.reports.facts import Question
from swarm.reports.stats import MAX_MEASURED, StatsQuestion, TaskStats
from swarm.util.sizes import show_binary_size, show_size
from swarmctl.diagnose.nodes import Answer, Nodes
from swarmctl.text import natural

SHORT_INTERVAL: Final = 0.5
"""Seconds over which the CPU load is measured while someone waits for the first figures."""

ANSWER_SECONDS: Final = 3.0
"""How long a node may take beyond the interval, before its figures count as unknown."""

UNKNOWN: Final = "unknown"
NOT_RUNNING: Final = "--"

Number = TypeVar("Number", int, float)


@dataclass(frozen=True, slots=True, kw_only=True)
class Usage:
    """What some tasks use.

    Attributes:
        rows: the fields of each task, as strings. They include those of ``docker stats``.
        problems: a sentence for each node that has not answered.
    """

    rows: list[dict[str, str]] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)


def collect(
    nodes: Nodes,
    tasks: Iterable[Task],
    interval: float = SHORT_INTERVAL,
    *,
    names: Mapping[str, Mapping[str, str]] | None = None,
    with_ended: bool = False,
) -> Usage:
    """Have the nodes measure some tasks.

    Args:
        nodes: the cluster's nodes.
        tasks: the candidates. Those that run or are about to run get a row.
        interval: the seconds over which the CPU load is measured.
        names: other values for the fields that name a task, by its ID.
        with_ended: also add a row for each replica whose last task has ended.
    """
    shown = [task for task in tasks if _is_shown(task, with_ended=with_ended)]
    measured: dict[str, TaskStats] = {}
    errors: dict[str, str] = {}
    for answer in _ask(nodes, shown, interval):
        measured |= {stats.task_id: stats for stats in answer.facts.stats}
        if answer.error:
            errors[answer.node_id] = answer.error
    rows = []
    for task in shown:
        row = _identity(task, nodes.name(task.node_id))
        row.update((names or {}).get(task.id, {}))
        row |= figures(measured.get(task.id, TaskStats()))
        if not _has_process(task):
            row |= dict.fromkeys(figures(TaskStats()), NOT_RUNNING)
        rows.append(row | {"Error": errors.get(task.node_id, "")})
    rows.sort(key=lambda row: (natural(row["Name"]), natural(row["Node"]), row["TaskID"]))
    problems = [f"no figures from {nodes.name(key)}: {error}" for key, error in errors.items()]
    return Usage(rows=rows, problems=sorted(problems, key=natural))


def _is_shown(task: Task, *, with_ended: bool) -> bool:
    if task.spec.attachment is not None:  # This only connects a standalone container.
        return False
    if task.status.state > TaskState.RUNNING:
        return with_ended and task.slot_state is not None  # Only a slot's last task has one.
    return _has_process(task) or task.desired_state <= TaskState.RUNNING


def _has_process(task: Task) -> bool:
    """Return whether a task runs, if only to wait for its health check or to shut down."""
    if task.status.state is TaskState.STARTING:
        return bool(_container_id(task))
    return task.status.state is TaskState.RUNNING


def _ask(nodes: Nodes, tasks: Sequence[Task], interval: float) -> Iterator[Answer]:
    by_node: dict[str, list[tuple[str, str]]] = defaultdict(list)
    for task in filter(_has_process, tasks):
        by_node[task.node_id].append((task.id, _container_id(task)))
    calls = []  # All nodes measure at the same time.
    for node_id, containers in by_node.items():
        for first in range(0, len(containers), MAX_MEASURED):
            batch = dict(containers[first : first + MAX_MEASURED])
            question = Question(stats=StatsQuestion(containers=batch, interval=interval))
            calls.append(nodes.ask(question, node_id, timeout=interval + ANSWER_SECONDS))
    for call in calls:
        yield from call


def _container_id(task: Task) -> str:
    return task.status.container.container_id if task.status.container else ""


def _identity(task: Task, node: str) -> dict[str, str]:
    service = task.service_annotations.name
    name = f"{service}.{task.slot}" if task.slot else service
    name = name or task.annotations.name or task.id
    return {
        "Name": name,
        "Replica": name,
        "Service": service,
        "Node": node,
        "TaskID": task.id,
        "Container": _container_id(task),
        "ID": _container_id(task),
        "State": task.status.state.name.lower(),
        "Restarts": str(task.slot_state.restarts) if task.slot_state else UNKNOWN,
    }


def figures(stats: TaskStats) -> dict[str, str]:
    """Format a task's figures with the field names, units and precision of ``docker stats``."""
    share = None
    if stats.memory is not None and stats.memory_limit:
        share = stats.memory / stats.memory_limit
    cpu = _known(_percent, stats.cpu_cores)
    cpu_limit = _known(_cpu_limit, stats.cpu_limit)
    has_limit = stats.cpu_limit != 0 and stats.cpu_cores is not None
    return {
        "CPUPerc": cpu,
        "CPULimit": cpu_limit,
        "CPUUsage": f"{cpu} / {cpu_limit}" if has_limit else cpu,
        "MemUsage": _pair(show_binary_size, stats.memory, stats.memory_limit),
        "MemPerc": _known(_percent, share),
        "NetIO": _pair(show_size, stats.received, stats.sent),
        "BlockIO": _pair(show_size, stats.read, stats.written),
        "PIDs": _known(str, stats.pids),
    }


def _known(show: Callable[[Number], str], value: Number | None) -> str:
    return UNKNOWN if value is None else show(value)


def _pair(show: Callable[[int], str], first: int | None, second: int | None) -> str:
    if first is None and second is None:
        return UNKNOWN
    return f"{_known(show, first)} / {_known(show, second)}"


def _percent(share: float) -> str:
    return f"{share:.2%}"


def _cpu_limit(cores: float) -> str:
    return f"{cores * 100:g}%" if cores else "none"
