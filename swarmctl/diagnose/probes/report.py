"""Turns the results of the tests of services into the doctor's checks. This module does no I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from typing import Final

from swarmctl.diagnose.check import Check, Status, passed
from swarmctl.diagnose.probes.model import Result, Topic
from swarmctl.text import listed, natural

MAX_LINES: Final = 10
"""Maximum number of checks with one topic's problems. One more names the other services."""

MAX_TITLES: Final = 5
"""Maximum number of tasks or ports that one check names. It names the others' services."""

_ALL_IS_WELL: Final = {
    Topic.TASKS: "running tasks are backends",
    Topic.PUBLISHED: "published ports answer",
    Topic.OVERLAY: "tasks answer on their networks",
    Topic.NAMES: "tasks resolve the swarm's names",
    Topic.OUTBOUND: "packets get out, replies get in, and the gateway answers",
}


def report(results: Collection[Result], *, is_partial: bool = False) -> Iterator[Check]:
    """Yield each topic's problems or a passed check, and then what was not tested.

    ``is_partial`` says that some nodes have not taken part.
    """
    for topic in Topic:
        own = [result for result in results if result.subject.topic is topic]
        problems = _groups(result for result in own if result.is_problem)
        yield from (_check(topic, group) for group in problems[:MAX_LINES])
        if others := [result for group in problems[MAX_LINES:] for result in group]:
            yield Check(
                name=topic,
                status=others[0].status,
                text=f"further problems concern {_services(others)}",
                fix="run 'swarm doctor SERVICE'",
            )
        successes = [result for result in own if result.status is Status.OK]
        if successes and not problems:
            scope = "on the tested nodes, " if is_partial and topic is not Topic.OUTBOUND else ""
            yield passed(topic, scope + "; ".join(_claims(topic, successes)))
        for group in _groups(result for result in own if result.status is Status.UNKNOWN):
            titles = listed({result.title for result in group})
            yield Check(
                name=topic, status=Status.UNKNOWN, text=group[0].text.replace("{}", titles, 1)
            )


def _claims(topic: Topic, successes: Collection[Result]) -> Iterator[str]:
    """Yield the clauses that say what a topic's passed tests have shown."""
    of_services = [result for result in successes if result.subject.service]
    services = {result.subject.service for result in of_services if not result.is_ping}
    if services:
        count = "1 service" if len(services) == 1 else f"{len(services)} services"
        hosts = {result.title for result in of_services} - {""} if topic is Topic.OUTBOUND else ()
        where = f" on {listed(hosts)}" if hosts else ""
        yield f"{_ALL_IS_WELL[topic]}{where}, in tests of {count}"
    if pinged := {result.subject.service for result in of_services} - services:
        yield f"the tasks of {listed(pinged)} have no open port, and were only pinged"
    if others := {result.title for result in successes if not result.subject.service}:
        yield f"on {listed(others)}, only the gateway was tested, and it answers"


def _groups(results: Iterable[Result]) -> list[list[Result]]:
    """Group the results that differ only in what they are about. Failures come first."""
    groups: dict[tuple[bool, str, str, str], list[Result]] = defaultdict(list)
    for result in results:
        groups[result.status is not Status.FAILED, result.text, result.fix, result.fault].append(
            result
        )
    return [groups[key] for key in sorted(groups)]


def _check(topic: Topic, group: list[Result]) -> Check:
    titles = sorted({result.title for result in group}, key=natural)
    named = ", ".join(titles[:MAX_TITLES])
    if others := [result for result in group if result.title not in titles[:MAX_TITLES]]:
        named += f" and {len(titles) - MAX_TITLES} more (services: {_services(others)})"
    first = group[0]
    text = first.text.replace("{}", named, 1)
    check = Check(name=topic, status=first.status, text=text, fix=first.fix, fault=first.fault)
    return check.with_commands(*first.commands)


def _services(results: Iterable[Result]) -> str:
    return ", ".join(sorted({result.subject.service or "hosts" for result in results}, key=natural))
