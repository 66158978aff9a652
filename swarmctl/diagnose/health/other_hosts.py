"""Reports what the other nodes' checks of their own hosts have found. This module does no I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import replace

from swarm.reports.facts import HostCheck
from swarmctl.diagnose.check import Check, Status, passed, unknown
from swarmctl.diagnose.nodes import Answer
from swarmctl.text import listed


def judge_other_hosts(answers: Iterable[Answer]) -> Iterator[Check]:
    """Yield each finding once, with all the nodes that have it."""
    findings: dict[HostCheck, list[str]] = defaultdict(list)
    errors: dict[str, list[str]] = defaultdict(list)
    flawless = []
    for answer in answers:
        problems = [check for check in answer.facts.host_checks if check.status != Status.OK]
        for check in problems:
            findings[check].append(answer.node)
        if answer.error:
            errors[answer.error].append(answer.node)
        elif not problems:
            flawless.append(answer.node)
    if flawless:
        yield passed("hosts", f"the host checks find nothing on {listed(flawless)}")
    for check, names in findings.items():
        nodes = listed(names)
        yield Check(
            name=check.name,
            status=Status(check.status) if check.status in list(Status) else Status.UNKNOWN,
            text=f"on {nodes}: {check.text}",
            fault=check.fault,
            fix=check.fix and f"on {nodes}: {check.fix}",
            is_note=check.is_note,
        ).verbatim()
    for reason, names in errors.items():
        yield unknown("hosts", f"not checked: {listed(names)}: {reason}")


def merge_repeated(own: Iterable[Check], others: Iterable[Check]) -> Iterator[Check]:
    """Yield this host's checks and then the others, with one line for a finding that both have."""
    rest = list(others)
    for check in own:
        for other in rest:
            place, _, text = other.text.partition(": ")
            fix = check.fix and f"{place}: {check.fix}"
            same = replace(check, text=other.text, fix=fix, commands=other.commands)
            if place.startswith("on ") and text == check.text and other == same:
                rest.remove(other)
                yield replace(check, text=f"{text}; likewise {place}")
                break
        else:
            yield check
    yield from rest
