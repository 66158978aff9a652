"""Judges the paths on which tasks leave their hosts. This module does no I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from enum import StrEnum
from typing import Final

from swarm.reports.facts import WayOut
from swarm.reports.packets import GatewayState, Hook, RoutingFault, Sighting
from swarmctl.diagnose.check import Status
from swarmctl.diagnose.paths.packets import Outcome
from swarmctl.diagnose.probes.model import Probe, Result, Subject, SurveyedTask, Topic, untested

EARLIER_RELEASE: Final = "an earlier release cannot test the gateway and the replies"

_UNTESTED_WAYS: Final[dict[str, str]] = {
    WayOut.OWN_ROUTE: "it leads through a VPN, a gateway or a node-local network",
    WayOut.RESTRICTED: "outbound rules restrict it",
}
_WORST_FIRST: Final = (Status.FAILED, Status.WARNING, Status.UNKNOWN, Status.OK)


class Test(StrEnum):
    """The tests of a task's way out: its own route, and the destinations of two packets."""

    ROUTE = "route"
    NODE = "node"
    OUTSIDE = "outside"


def judge_route(task: SurveyedTask) -> Iterator[Result]:
    """Yield a result if the routes allow no test packet to leave the task."""
    facts = task.facts
    subject = Subject(Topic.OUTBOUND, facts.service, facts.id, Test.ROUTE)
    if facts.way_out in _UNTESTED_WAYS:
        yield untested(subject, "the way out of {}", _UNTESTED_WAYS[facts.way_out])
    elif facts.way_out == WayOut.NO_ROUTE:
        fix = (
            "unless the task removes it on purpose, replace the task with"
            f" 'swarm service update --force {facts.service}'"
        )
        status = Status.WARNING if facts.may_route else Status.FAILED
        yield _problem(subject, task, "there is no usable default route", fix, status)


def judge_host(probe: Probe, outcome: Outcome) -> Result | None:
    """Judge a packet to the outside that its host has held, taken itself or found no route for."""
    if probe.subject.topic is not Topic.OUTBOUND or not outcome.there:
        return None
    hop, sighting = outcome.there[-1]
    if hop != probe.journey.hold:
        return None
    subject, (task,) = probe.subject, probe.tasks.values()
    if sighting.hook == Hook.LEFT and sighting.is_translated:
        return _judge_uplink(subject, task, sighting)
    if sighting.hook == Hook.DELIVERED:
        return untested(subject, "the way out of {}", f"a program on {hop} takes the packets")
    if sighting.routing_fault != RoutingFault.NO_ROUTE:
        return None
    if ":" in task.node.address:
        return untested(subject, "the way out of {}", "the host has no IPv4 route")
    fix = (
        f"unless {hop} is isolated on purpose, give it a default route;"
        " see 'ip rule' and 'ip route show table all' there"
    )
    return _problem(subject, task, f"{hop} has no route to outside addresses", fix)


def _judge_uplink(subject: Subject, task: SurveyedTask, sighting: Sighting) -> Result:
    uplink, host, interface = sighting.uplink, task.node.name, sighting.leaving_on
    if uplink is None or uplink.error:
        reason = f"of an error on {host}: {uplink.error}" if uplink else EARLIER_RELEASE
        return untested(subject, "the way out of {}", reason)
    gateway = f"the gateway {uplink.gateway} of {host}"
    if uplink.gateway_state == GatewayState.SILENT:
        text = f"{gateway} does not answer ARP requests on {interface}"
        fix = f"repair the gateway, or correct the default route of {host}"
        return _problem(subject, task, text, fix, Status.FAILED)
    if uplink.gateway_state == GatewayState.MISADDRESSED:
        text = f"{gateway} answers with another MAC address than its static neighbour entry has"
        fix = (
            f"unless that is intended, run on {host}: ip neigh del {uplink.gateway} dev {interface}"
        )
        return _problem(subject, task, text, fix)
    if uplink.drops_replies:
        text = f"on {host}, {uplink.reply_rule} drops the replies from outside addresses"
        fix = f"unless that is intended, accept established connections on {host} before that rule"
        return _problem(subject, task, text, fix)
    if not uplink.routes_replies:
        text = f"{host} does not route the replies that arrive on {interface}"
        fix = f"see 'ip rule' on {host}, and the sysctls forwarding and rp_filter of {interface}"
        return _problem(subject, task, text, fix)
    if not uplink.admits_replies:
        reason = f"the effect of {uplink.reply_rule} on {host} cannot be predicted"
        return untested(subject, "the replies from outside to {}", reason)
    if uplink.gateway_state != GatewayState.ANSWERS:
        reason = f"ARP cannot test the route through {interface} on {host}"
        return untested(subject, "the gateway of {}", reason)
    return Result(subject=subject, status=Status.OK)


def _problem(
    subject: Subject, task: SurveyedTask, text: str, fix: str, status: Status = Status.WARNING
) -> Result:
    text = f"no way out for {{}}: {text}"
    return Result(
        subject=subject, status=status, title=str(task), text=text, fix=fix, fault="outside"
    )


def merge(results: Iterable[Result]) -> Iterator[Result]:
    """Yield the results, but only the worst about each task's way out. No test suffices alone."""
    by_task = defaultdict(list)
    for result in results:
        if result.subject.topic is Topic.OUTBOUND and result.subject.detail in tuple(Test):
            by_task[result.subject.task_id].append(result)
        else:
            yield result
    for own in by_task.values():
        yield min(own, key=lambda result: _WORST_FIRST.index(result.status))
