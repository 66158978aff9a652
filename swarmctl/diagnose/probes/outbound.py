"""Judges the routes on which tasks leave their hosts. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from swarm.reports.facts import WayOut
from swarmctl.diagnose.check import Status
from swarmctl.diagnose.probes.model import Result, Subject, SurveyedTask, Topic, untested

_UNTESTED_WAYS: Final[dict[str, str]] = {
    WayOut.OWN_ROUTE: "it leads through a VPN, a gateway or a node-local network",
    WayOut.RESTRICTED: "outbound rules restrict it",
    WayOut.HOST_HAS_NONE: "the host has no default route",
}


def judge_route(task: SurveyedTask) -> Iterator[Result]:
    """Yield a result if the routes allow no test packet to leave the task."""
    facts = task.facts
    subject = Subject(Topic.OUTBOUND, facts.service, facts.id, "way")
    result = Result(subject=subject, status=Status.OK, title=str(task))
    if facts.way_out in _UNTESTED_WAYS:
        yield untested(result.subject, "the way out of {}", _UNTESTED_WAYS[facts.way_out])
    elif facts.way_out == WayOut.NO_ROUTE:
        yield replace(
            result,
            status=Status.WARNING if facts.may_route else Status.FAILED,
            text="no way out for {}: there is no usable default route",
            fix="unless the task removes it on purpose, replace the task with"
            f" 'swarm service update --force {facts.service}'",
            fault="outside",
        )
