"""Judges the tasks' outbound paths and the hosts' gateways. This module does no I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from enum import StrEnum
from typing import Final, NamedTuple

from swarm.reports.facts import DefaultRouteFacts, WayOut
from swarm.reports.packets import GatewayState, Hook, RoutingFault, Sighting, UplinkFacts
from swarmctl.diagnose.check import Status
from swarmctl.diagnose.paths.packets import Outcome
from swarmctl.diagnose.probes.model import (
    MALFORMED,
    Probe,
    Result,
    Subject,
    Survey,
    SurveyedNode,
    SurveyedTask,
    Topic,
    untested,
)
from swarmctl.diagnose.probes.servers import replacement_command

_UNTESTED_PATHS: Final[dict[str, str]] = {
    WayOut.OWN_ROUTE: "it leads through a VPN, a gateway or a node-local network",
    WayOut.RESTRICTED: "outbound rules restrict it",
}
_WORST_FIRST: Final = (Status.FAILED, Status.WARNING, Status.UNKNOWN, Status.OK)


class Test(StrEnum):
    """The tests of a task's outbound path: its own route, and the destinations of two packets."""

    ROUTE = "route"
    NODE = "node"
    OUTSIDE = "outside"


def judge_route(task: SurveyedTask) -> Iterator[Result]:
    """Yield a result if the routes allow no test packet to leave the task."""
    facts = task.facts
    subject = Subject(Topic.OUTBOUND, facts.service, facts.id, Test.ROUTE)
    if facts.way_out in _UNTESTED_PATHS:
        yield untested(subject, "the outbound path of {}", _UNTESTED_PATHS[facts.way_out])
    elif facts.way_out == WayOut.NO_ROUTE:
        command = replacement_command(facts.service)
        fix = f"unless the task removes it on purpose, replace the task with '{command}'"
        status = Status.WARNING if facts.may_route else Status.FAILED
        yield _problem(subject, task, "there is no usable default route", fix, status, command)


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
        return untested(subject, "the outbound path of {}", f"a program on {hop} takes the packets")
    if sighting.routing_fault != RoutingFault.NO_ROUTE:
        return None
    if ":" in task.node.address:
        return untested(subject, "the outbound path of {}", "the host has no IPv4 route")
    return _problem(subject, task, *_missing_route(task.node.name))


def _judge_uplink(subject: Subject, task: SurveyedTask, sighting: Sighting) -> Result:
    host, interface = task.node.name, sighting.leaving_on
    uplink = sighting.uplink or UplinkFacts(error=MALFORMED)
    if uplink.error:
        reason = f"of an error on {host}: {uplink.error}"
        return untested(subject, "the outbound path of {}", reason)
    route = DefaultRouteFacts(
        interface=interface, gateway=uplink.gateway, gateway_state=uplink.gateway_state
    )
    if problem := _gateway_problem(host, route):
        return _problem(subject, task, *problem)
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
    return Result(subject=subject, status=Status.OK, title=host)


def hosts_to_test(survey: Survey, *, with_all_containers: bool) -> list[SurveyedNode]:
    """Return the hosts that need a default route, but whose route no task's packet tests.

    If no host has such a route, the swarm is isolated, and only the tasks' tests report that.
    """
    routes = (node.facts.default_route for node in survey.nodes)
    if not any(route is None or route.interface or route.error for route in routes):
        return []
    tested = {task.node.id for task in survey.tasks if task.facts.leaves_through_host}
    publishing = {task.node.id for task in survey.tasks if task.facts.ports}
    uses_mesh = any(port.in_mesh for task in survey.tasks for port in task.facts.ports)
    return [
        node
        for node in survey.nodes
        if node.id not in tested
        and (
            node.id in publishing
            or (uses_mesh and node.facts.ingress_id)
            or (with_all_containers and node.facts.has_endpoints)
        )
    ]


def judge_default_route(node: SurveyedNode) -> Result:
    """Judge a host's own route and gateway. Its published ports' replies need them, too."""
    subject = Subject(Topic.OUTBOUND, "", detail="host", client=node.id)
    route = node.facts.default_route or DefaultRouteFacts(error=MALFORMED)
    what = "the gateway of {}"
    if route.error:
        return untested(subject, what, f"of an error: {route.error}", node.name)
    if not route.interface and ":" in node.address:
        return untested(subject, what, "the host has no IPv4 route", node.name)
    problem = _gateway_problem(node.name, route) if route.interface else _missing_route(node.name)
    if problem:
        return _problem(subject, f"published ports and containers on {node.name}", *problem)
    if route.gateway_state != GatewayState.ANSWERS:
        reason = f"ARP cannot test the route through {route.interface}"
        return untested(subject, what, reason, node.name)
    return Result(subject=subject, status=Status.OK, title=node.name)


class _GatewayProblem(NamedTuple):
    text: str
    fix: str
    status: Status
    command: str = ""


def _missing_route(host: str) -> _GatewayProblem:
    fix = (
        f"unless {host} is isolated on purpose, give it a default route;"
        " see 'ip rule' and 'ip route show table all' there"
    )
    return _GatewayProblem(f"{host} has no route to outside addresses", fix, Status.WARNING)


def _gateway_problem(host: str, route: DefaultRouteFacts) -> _GatewayProblem | None:
    """Return the problem of a gateway that does not work."""
    gateway = f"the gateway {route.gateway} of {host}"
    if route.gateway_state == GatewayState.SILENT:
        fix = f"repair the gateway, or correct the default route of {host}"
        text = f"{gateway} does not answer ARP requests on {route.interface}"
        return _GatewayProblem(text, fix, Status.FAILED)
    if route.gateway_state == GatewayState.MISADDRESSED:
        text = f"{gateway} answers with another MAC address than its static neighbour entry has"
        command = f"ip neigh del {route.gateway} dev {route.interface}"
        fix = f"unless that is intended, run on {host}: {command}"
        return _GatewayProblem(text, fix, Status.WARNING, command)
    return None


def _problem(
    subject: Subject,
    affected: SurveyedTask | str,
    text: str,
    fix: str,
    status: Status = Status.WARNING,
    command: str = "",
) -> Result:
    text = f"{{}} cannot reach the outside: {text}"
    return Result(
        subject=subject,
        status=status,
        title=str(affected),
        text=text,
        fix=fix,
        commands=(command,) if command else (),
        fault="outside",
    )


def merge(results: Iterable[Result]) -> Iterator[Result]:
    """Yield the results, but only the worst about each task's outbound path. No test is enough."""
    by_task = defaultdict(list)
    for result in results:
        if result.subject.topic is Topic.OUTBOUND and result.subject.detail in tuple(Test):
            by_task[result.subject.task_id].append(result)
        else:
            yield result
    for own in by_task.values():
        # Of the passed tests, only that of the gateway has the host's name as its title.
        yield min(own, key=lambda result: (_WORST_FIRST.index(result.status), not result.title))
