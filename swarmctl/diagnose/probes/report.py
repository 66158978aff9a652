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
    Topic.OUTBOUND: "the hosts let packets out and replies in, and their gateways answer",
}


def report(results: Collection[Result]) -> Iterator[Check]:
    """Yield each topic's problems or a passed check, and then what was not tested."""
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
        services = {result.subject.service for result in own if result.status is Status.OK}
        if services and not problems:
            count = "1 service" if len(services) == 1 else f"{len(services)} services"
            yield passed(topic, f"{_ALL_IS_WELL[topic]}, in tests of {count}")
        for group in _groups(result for result in own if result.status is Status.UNKNOWN):
            titles = listed({result.title for result in group})
            yield Check(
                name=topic, status=Status.UNKNOWN, text=group[0].text.replace("{}", titles, 1)
            )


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
    return Check(name=topic, status=first.status, text=text, fix=first.fix, fault=first.fault)


def _services(results: Iterable[Result]) -> str:
    return ", ".join(sorted({result.subject.service for result in results}, key=natural))
