"""Judges what has become of the doctor's test packets. This module does no I/O.

A broken path is a failure, unless the operator may have closed it on purpose.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from swarm.reports.packets import Hook, Reply
from swarmctl.diagnose.check import Status
from swarmctl.diagnose.paths.packets import (
    UNKNOWN,
    Cause,
    Ending,
    Outcome,
    explain,
    find_ending,
    judge_listeners,
    misrouted_reply,
)
from swarmctl.diagnose.probes.model import Probe, Result, Subject, SurveyedTask, Topic, untested
from swarmctl.diagnose.probes.servers import (
    replacement_advice,
    replacement_command,
    serves_no_published_port,
)

_BETWEEN_NODES: Final = (
    f"{UNKNOWN}. If a firewall between the nodes admits only the swarm's own ports, test the port"
    " from one of its clients"
)


def has_passed(probe: Probe, outcome: Outcome) -> bool:
    """Return whether a packet shows that its path works. This needs only the required watches."""
    journey = probe.journey
    arrival = outcome.arrival
    if probe.subject.topic is Topic.OUTBOUND and journey.hold is not None:
        return arrival is not None and arrival.sighting.is_translated
    if journey.hold is not None:
        return arrival is not None
    is_passed_on = arrival is not None and arrival.sighting.hook == Hook.FORWARDED
    if journey.packet.protocol == "tcp":
        if probe.balancer is not None and all(it.hop != probe.balancer for it in outcome.there):
            return False
        return outcome.answer.reply == (Reply.REFUSED if is_passed_on else Reply.ACCEPTED)
    if journey.packet.protocol == "icmp":
        return is_passed_on or outcome.answer.reply == Reply.ACCEPTED
    if arrival is None or is_passed_on:
        return is_passed_on
    hop, seen = arrival
    listeners = probe.tasks[hop].facts.listeners
    unheard = judge_listeners(hop, listeners, "udp", seen.destination, seen.port)
    return unheard is None and misrouted_reply(arrival, ()) is None


def ending_of(probe: Probe, outcome: Outcome) -> Ending | None:
    """Explain a thoroughly followed packet that has not passed. None means that all is well."""
    if probe.subject.topic is Topic.OUTBOUND:
        return _outbound_ending(probe, outcome)
    arrival = outcome.arrival
    task = probe.tasks.get(arrival.hop) if arrival else None
    if task is not None and (untranslated := _untranslated(probe, outcome, task)):
        return untranslated
    ending = find_ending(outcome, task.facts.listeners if task else ())
    if probe.journey.packet.protocol == "icmp" and ending.hop in probe.tasks:
        # Nobody relies on a task's answers to pings. That they arrive is enough.
        return ending if ending.cause in {Cause.ROUTING, Cause.IN_TRANSIT} else None
    if probe.entry is not None and ending.hop == probe.entry.host and arrival is None:
        return _redirection(probe, outcome) or _at_entry(ending, outcome)
    return ending


def _untranslated(probe: Probe, outcome: Outcome, task: SurveyedTask) -> Ending | None:
    """Return an ending if a packet for a published port is delivered to another than its target."""
    packet, (hop, sighting) = probe.journey.packet, outcome.there[-1]
    if probe.entry is None or sighting.hook != Hook.DELIVERED:
        return None
    key = packet.protocol, packet.port
    targets = [it.target for it in task.facts.ports if (it.protocol, it.published) == key]
    if not targets or sighting.port in targets:
        return None
    return Ending(
        hop=hop,
        cause=Cause.ROUTING,
        text=f"the packets reach {hop} at port {sighting.port}, without being translated to the"
        f" target port {targets[0]}",
        fix=f"{UNKNOWN}; see 'journalctl -u swarm' on the nodes of the path",
    )


def _redirection(probe: Probe, outcome: Outcome) -> Ending | None:
    """Return an ending if a host gives a packet for a host-mode port a foreign destination."""
    if probe.balancer is not None or not probe.subject.task_id or not outcome.there:
        return None
    (task,) = probe.tasks.values()
    hop, sighting = outcome.there[-1]
    expected = {probe.journey.packet.address, *task.node.facts.addresses, *task.facts.addresses}
    if not task.facts.addresses or sighting.destination in expected:
        return None
    return Ending(
        hop=hop,
        cause=Cause.ROUTING,
        text=f"NAT on {hop} sends the packets to {sighting.destination}, which is not the task",
        fix=f"remove that rule, which 'iptables-save -t nat' or 'nft list ruleset' shows on {hop}",
    )


def _at_entry(ending: Ending, outcome: Outcome) -> Ending:
    """Add what the host has done with a packet that it has not passed on to the service."""
    if ending.cause is Cause.UNKNOWN and outcome.answer.reply == Reply.ACCEPTED:
        return replace(ending, text=f"{ending.text}; another program answers instead")
    if ending.cause is Cause.IN_TRANSIT:
        return replace(ending, text=f"{ending.text}, for {outcome.there[-1].sighting.destination}")
    return ending


def nodes_on_path(probe: Probe, outcome: Outcome) -> tuple[str, str] | None:
    """Return the names of the nodes with the first router and the task on a packet's path."""
    routers = [hop for hop in probe.journey.path if hop.namespace.network_id]
    destination = outcome.there[-1].sighting.destination if outcome.there else ""
    tasks = [it for it in probe.tasks.values() if probe.subject.task_id or it.has(destination)]
    return (routers[0].node, tasks[0].node.name) if routers and tasks else None


def _outbound_ending(probe: Probe, outcome: Outcome) -> Ending | None:
    if not outcome.there:
        return find_ending(outcome)
    hop, sighting = last = outcome.there[-1]
    if not hop.namespace.is_host or sighting.hook != Hook.LEFT:
        return explain(last, "packets")
    if not sighting.is_translated:
        return Ending(
            hop=hop,
            cause=Cause.UNKNOWN if probe.journey.hold is None else Cause.FIREWALL,
            text=f"the packets leave {hop} without masquerading, so no reply can return",
            fix=f"unless your routers know the containers' subnet, restore the NAT rules of {hop}."
            " Docker writes its own when it restarts",
        )
    if not outcome.back or outcome.back[-1].sighting.hook == Hook.DELIVERED:
        return None  # They have left the host. What the other node does is not the subject.
    return explain(outcome.back[-1], "replies")


def judge(probe: Probe, outcome: Outcome, ending: Ending) -> Result:
    """Return the result of a packet that has not passed."""
    subject = probe.subject
    if excuse := _excuse(probe, outcome, ending):
        return untested(subject, *excuse, probe.title)
    is_inside_task = ending.hop in probe.tasks and not ending.hop.namespace.is_host
    title = probe.title
    if probe.entry is not None and not is_inside_task:
        title += f" on {probe.entry.name}"
    destination = probe.journey.packet.address
    if subject.topic is Topic.OUTBOUND:
        towards = "an outside address" if probe.journey.hold else destination
        ending = replace(ending, text=f"{ending.text}, in a test towards {towards}")
    result = judge_ending(subject, title, ending, probe.tasks.get(ending.hop))
    if probe.entry is not None and _is_closed_to_all(probe, outcome, ending):
        return replace(result, closed_port=(probe.entry.id, probe.journey.packet.port))
    if _is_reply_lost_between_hosts(probe, outcome, ending):
        return replace(result, status=Status.WARNING, fix=_BETWEEN_NODES)
    is_in_client = subject.topic is Topic.OVERLAY and ending.hop == probe.journey.path[0]
    if is_in_client and ending.cause in {Cause.FIREWALL, Cause.ROUTING}:
        return replace(result, status=Status.WARNING)  # It may not want to reach this server.
    return result


def _excuse(probe: Probe, outcome: Outcome, ending: Ending) -> tuple[str, str] | None:
    """Return what is left untested and why, if a packet's ending says nothing against the path."""
    if ending.cause is Cause.ALLOWLIST:
        return "{} from outside its node", "its allowlist refuses the other node"
    if _is_kept_from_entry(probe, outcome, ending):
        return "{} from outside its node", (
            "the packets do not arrive from another node, as with a firewall that admits only the"
            " swarm's own ports"
        )
    if _has_gone_elsewhere(probe, outcome, ending):
        return "{}", "the load balancer has chosen a task that is not tested"
    if ending.cause is Cause.FULL_QUEUE:
        return "{}", "the server's queue of connections is full"
    return None


def _has_gone_elsewhere(probe: Probe, outcome: Outcome, ending: Ending) -> bool:
    """Return whether a load balancer has sent the packet to a task that nobody has watched."""
    if probe.subject.task_id or not ending.hop.namespace.network_id or outcome.arrival:
        return False
    destination = outcome.there[-1].sighting.destination
    is_known = any(task.has(destination) for task in probe.tasks.values())
    return ending.cause is Cause.IN_TRANSIT and not is_known


def _is_from_other_node(probe: Probe) -> bool:
    return probe.entry is not None and probe.journey.path[0] != probe.entry.host


def _is_kept_from_entry(probe: Probe, outcome: Outcome, ending: Ending) -> bool:
    """Return whether a packet from another node is stopped before the node with the port."""
    is_at_sender = ending.hop == probe.journey.path[0] and not outcome.arrival
    is_filtered = ending.cause in {Cause.IN_TRANSIT, Cause.FIREWALL}
    return _is_from_other_node(probe) and is_at_sender and is_filtered


def _is_closed_to_all(probe: Probe, outcome: Outcome, ending: Ending) -> bool:
    """Return whether a node's firewall drops a TCP port, for any client and on any interface."""
    entry = probe.entry
    if entry is None or ending.hop != entry.host:
        return False
    is_request = probe.journey.packet.protocol == "tcp" and not outcome.back
    is_dropped = ending.cause is Cause.FIREWALL and not ending.may_select
    return is_request and is_dropped and _is_from_other_node(probe)


def _is_reply_lost_between_hosts(probe: Probe, outcome: Outcome, ending: Ending) -> bool:
    """Return whether an answer is lost between the port's node and the client's."""
    is_lost = ending.cause is Cause.IN_TRANSIT and outcome.arrival is not None
    is_at_entry = probe.entry is not None and ending.hop == probe.entry.host
    return is_lost and is_at_entry and _is_from_other_node(probe)


def judge_ending(subject: Subject, title: str, ending: Ending, task: SurveyedTask | None) -> Result:
    """Return the result for packets that end somewhere. ``task`` is the one in which they do."""
    is_outbound = subject.topic is Topic.OUTBOUND
    problem = "{} cannot reach the outside" if is_outbound else "no answer from {}"
    if task is not None and _is_dead(subject, ending, task):
        fix = "unless the server is still starting, correct the port. If it has crashed, "
        fix += replacement_advice(subject.service)
        ending = replace(ending, fix=fix, commands=(replacement_command(subject.service),))
    return Result(
        subject=subject,
        status=Status.WARNING if _may_be_intended(subject, ending, task) else Status.FAILED,
        title=title,
        text=f"{problem}: {ending.text}",
        fix=ending.fix,
        commands=ending.commands,
        fault="outside" if is_outbound else ending.fault,
    )


def _may_be_intended(subject: Subject, ending: Ending, task: SurveyedTask | None) -> bool:
    is_published = subject.topic is Topic.PUBLISHED
    if ending.cause is Cause.FIREWALL:
        # Nobody publishes a port that the task's own firewall closes to all clients.
        return not (is_published and ending.hop.namespace.container_id) or ending.may_select
    if subject.topic is Topic.OUTBOUND:
        return task is not None and task.facts.may_route
    return ending.cause is Cause.NO_SERVER and not (task and _is_dead(subject, ending, task))


def _is_dead(subject: Subject, ending: Ending, task: SurveyedTask) -> bool:
    """Return whether a published port lacks a server, as do all published TCP ports."""
    is_missing = subject.topic is Topic.PUBLISHED and ending.cause is Cause.NO_SERVER
    return is_missing and serves_no_published_port(task.facts)
