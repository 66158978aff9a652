"""Judges what a survey shows about a task, without any test packet. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from swarm.reports.facts import BackendState
from swarmctl.diagnose.check import Status
from swarmctl.diagnose.paths.packets import UNKNOWN
from swarmctl.diagnose.probes.model import Result, Subject, SurveyedTask, Topic, untested
from swarmctl.diagnose.probes.outbound import judge_route
from swarmctl.diagnose.probes.servers import NOT_ACCEPTING, judge_loopback, replacement_command


def judge_task(task: SurveyedTask) -> Iterator[Result]:
    """Yield the results of all tests of a task that need no packet."""
    yield from _judge_backend(task)
    if task.facts.error:
        subject = _subject(task, Topic.TASKS, "namespace")
        yield untested(subject, "{}", task.facts.error, str(task))
        return
    yield from _judge_processes(task)
    yield from _judge_reach(task)
    yield from _judge_names(task)
    yield from judge_route(task)


def _subject(task: SurveyedTask, topic: Topic, detail: str) -> Subject:
    return Subject(topic, task.facts.service, task.facts.id, detail)


def _result(task: SurveyedTask, topic: Topic, detail: str) -> Result:
    return Result(subject=_subject(task, topic, detail), status=Status.OK, title=str(task))


def _judge_backend(task: SurveyedTask) -> Iterator[Result]:
    result = _result(task, Topic.TASKS, "backend")
    facts = task.facts
    states = {it.endpoint.network: it.state for it in facts.endpoints}
    withdrawn = [name for name, state in states.items() if state == BackendState.WITHDRAWN]
    if lost := [*facts.missing_networks, *withdrawn]:
        command = replacement_command(facts.service)
        yield replace(
            result,
            status=Status.FAILED,
            text=f"running, but not a backend on network {', '.join(lost)}: {{}}",
            fix=f"{UNKNOWN}; '{command}' replaces the task",
            commands=(command,),
            fault="no-backend",
        )
    elif BackendState.STARTING in states.values():
        command = f"swarm service logs {facts.service}"
        yield replace(
            result,
            status=Status.WARNING,
            text="restarted, and not a backend again yet: {}",
            fix=f"if this lasts, read '{command}'",
            commands=(command,),
            fault="no-backend",
        )
    else:
        yield result


def _judge_processes(task: SurveyedTask) -> Iterator[Result]:
    result = replace(_result(task, Topic.TASKS, "process"), fault=NOT_ACCEPTING)
    facts = task.facts
    if facts.is_paused:
        command = f"docker unpause {facts.container_id[:12]}"
        yield replace(
            result,
            status=Status.FAILED,
            text="paused, but still counted as running: {}",
            fix=f"run on {task.node.name}: {command}",
            commands=(command,),
        )
    elif facts.stopped_servers:
        yield replace(
            result,
            status=Status.FAILED,
            text=f"a signal has stopped the server {', '.join(facts.stopped_servers)} in {{}}",
            fix=f"run on {task.node.name}: kill -CONT PID, with the PID from 'ps'",
        )
    else:
        yield from judge_loopback(task)


def _judge_reach(task: SurveyedTask) -> Iterator[Result]:
    """Yield a result for each path to a task that gets no test packet."""
    facts = task.facts
    if facts.is_on_host and not facts.ports:
        subject = _subject(task, Topic.PUBLISHED, "host")
        yield untested(subject, "{}", "no port is published from the host's network")
    for it in facts.endpoints:
        if it.lacks_ipv6 and not it.is_ingress and facts.listeners:
            network = it.endpoint.network
            yield replace(
                _result(task, Topic.OVERLAY, f"{network} IPv6"),
                status=Status.WARNING,
                text=f"clients get an IPv6 address on network {network} that is missing in {{}}",
                fix="leave IPv6 turned on in the task, or use a network without IPv6",
                fault="no-answer",
            )


def _judge_names(task: SurveyedTask) -> Iterator[Result]:
    facts = task.facts
    if facts.lookup is None:
        return
    result = _result(task, Topic.NAMES, "lookup")
    if facts.has_own_resolver and facts.may_route:
        reason = "the task has its own resolver and NET_ADMIN, as a VPN does"
        yield untested(result.subject, "the lookups of {}", reason)
    elif facts.lookup.error:
        yield replace(
            result,
            status=Status.FAILED,
            text=f"queries to the name server 127.0.0.11 fail in {{}} ({facts.lookup.error})",
            fault="unresolved-name",
            fix=UNKNOWN,
        )
    elif facts.has_own_resolver:
        servers = ", ".join(facts.name_servers) or "no name server"
        yield replace(
            result,
            status=Status.WARNING,
            text=f"/etc/resolv.conf lists {servers} instead of 127.0.0.11 in {{}}",
            fix="unless that is intended, stop replacing the file: only 127.0.0.11 knows the"
            " names of services",
            fault="unresolved-name",
        )
    else:
        yield result
