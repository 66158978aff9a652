"""Tells a hung server from a busy one, by watching what waits at its port.

The length of a queue proves nothing, because a busy server's queue can stay full. A server hangs
only if the same connections or bytes still wait, or if its kernel has counted none as taken.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Final

from swarm.reports.facts import QueueFacts
from swarmctl.diagnose.check import Status
from swarmctl.diagnose.nodes import Nodes
from swarmctl.diagnose.probes.model import Result, Subject, Survey, SurveyedTask, Topic, untested
from swarmctl.diagnose.probes.servers import (
    NOT_ACCEPTING,
    has_fixed_port,
    replacement_advice,
    replacement_command,
)
from swarmctl.diagnose.probes.survey import take_survey

PATIENCE: Final = 10
"""Seconds for which a server must take nothing from a queue to count as hung."""

FEW_DATAGRAMS: Final = 100
"""Number of datagrams that a task may read meanwhile for other purposes, such as lookups."""

SHORT_UDP_QUEUE: Final = 4096
"""Bytes of kernel memory that a few datagrams take. So many may wait for a periodic reader."""

BUSY_MILLISECONDS: Final = 1000
"""Processor time from which a server that accepts nothing meanwhile may be at work."""


@dataclass(frozen=True, slots=True)
class _Watched:
    """A queue that has not moved so far, as it was at first and at the latest look."""

    task: SurveyedTask
    first: QueueFacts
    latest: QueueFacts

    @property
    def subject(self) -> Subject:
        facts = self.task.facts
        return Subject(Topic.TASKS, facts.service, facts.id, f"queue {self.port}")

    @property
    def port(self) -> str:
        return f"{self.first.port}/{self.first.protocol}"

    @property
    def taken(self) -> int:
        """What the whole task has accepted or read since the first look."""
        return self.latest.taken - self.first.taken

    def untested(self, reason: str) -> Result:
        what = f"whether the server at port {self.port} in {{}} hangs"
        return untested(self.subject, what, reason, str(self.task))


def look_again(nodes: Nodes, tasks: Collection[SurveyedTask]) -> Survey:
    """Survey tasks without lookups, which would count as datagrams that they have read."""
    task_ids = defaultdict(list)
    for task in tasks:
        task_ids[task.node.id].append(task.facts.id)
    addresses = {task.node.id: task.node.address for task in tasks}
    return take_survey(nodes, addresses, task_ids, is_passive=True)


def watch_queues(
    tasks: Iterable[SurveyedTask],
    look: Callable[[Collection[SurveyedTask]], Survey],
    sleep: Callable[[float], None] = time.sleep,
) -> Iterator[Result]:
    """Yield the problems of the tasks' queues. Return as soon as each of them has moved.

    ``look`` works like :func:`look_again`.
    """
    watched = [_Watched(task, queue, queue) for task in tasks for queue in _queues_of(task)]
    unanswered: Collection[str] = ()
    for second in range(PATIENCE + 1):
        if not watched:
            return
        if second:
            sleep(1)
        survey = look({it.task for it in watched})
        unanswered = survey.errors.keys()
        watched = list(_unmoved(watched, survey))
        if not second:  # The doctor's own lookups have counted as datagrams until now.
            watched = [replace(it, first=it.latest) for it in watched]
        readers = [it for it in watched if it.first.protocol == "udp" and it.taken >= FEW_DATAGRAMS]
        yield from map(_judge_datagrams, readers)
        watched = [it for it in watched if it not in readers]
    for it in watched:
        if it.task.node.id in unanswered:
            yield replace(it.untested("its node has stopped answering"), fault=NOT_ACCEPTING)
        else:
            yield _judge_connections(it) if it.first.protocol == "tcp" else _judge_datagrams(it)


def _queues_of(task: SurveyedTask) -> Iterator[QueueFacts]:
    """Yield the queues of a task's servers, unless it is known why these do not run."""
    facts = task.facts
    if facts.is_paused or facts.stopped_servers:
        return
    for queue in facts.queues:
        if queue.protocol == "tcp" or has_fixed_port(facts, queue.protocol, queue.port):
            yield queue


def _unmoved(watched: Iterable[_Watched], survey: Survey) -> Iterator[_Watched]:
    """Leave out the queues that have moved, are empty, or belong to a task that has ended."""
    queues = {
        (task.facts.id, queue.protocol, queue.port): queue
        for task in survey.tasks
        for queue in task.facts.queues
    }
    for it in watched:
        now = queues.get((it.task.facts.id, it.first.protocol, it.first.port))
        if it.task.node.id in survey.errors:
            yield it
        elif now is not None and not _has_moved(it.latest, now):
            yield replace(it, latest=now)


def _has_moved(before: QueueFacts, now: QueueFacts) -> bool:
    if now.length < before.length:
        return True
    if now.protocol == "udp" or now.taken == before.taken:
        return False
    # The task has accepted a connection, but perhaps at another port.
    return not before.connections or not set(before.connections) <= set(now.connections)


def _judge_connections(watched: _Watched) -> Result:
    """A server may be working on one long request while its clients wait patiently."""
    queue = watched.latest
    text = f"clients wait at port {watched.port} of {{}}, whose server has accepted none"
    is_busy = queue.cpu_milliseconds - watched.first.cpu_milliseconds >= BUSY_MILLISECONDS
    if is_busy:
        text = f"clients wait at port {watched.port} of {{}}, whose busy server has accepted none"
    return _stall(watched, text, is_certain=queue.has_losses or (queue.length > 1 and not is_busy))


def _judge_datagrams(watched: _Watched) -> Result:
    """A program may read only now and then, or ignore stray datagrams at a port for sending."""
    first, queue = watched.first, watched.latest
    is_full = queue.has_losses and queue.length == first.length
    if watched.taken >= (FEW_DATAGRAMS if is_full else 1):
        return watched.untested("its queue has not shrunk, but the task reads datagrams")
    is_piling_up = queue.length > SHORT_UDP_QUEUE and (is_full or queue.length > first.length)
    text = f"datagrams wait at port {watched.port} of {{}}, whose server has read none"
    return _stall(watched, text, is_certain=is_piling_up)


def _stall(watched: _Watched, text: str, *, is_certain: bool) -> Result:
    return Result(
        subject=watched.subject,
        status=Status.FAILED if is_certain else Status.WARNING,
        title=str(watched.task),
        text=f"{text} for {PATIENCE} seconds",
        fix=f"if it hangs, {replacement_advice(watched.task.facts.service)}",
        commands=(replacement_command(watched.task.facts.service),),
        fault=NOT_ACCEPTING,
    )
