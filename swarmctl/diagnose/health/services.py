"""Finds problems with services, their data and jobs. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime
from typing import Final

from swarm.contract import (
    PAUSED_LABEL,
    SCHEDULER_LABEL,
    STICKY_LABEL,
    TIMEOUT_LABEL,
)
from swarm.features import FEATURES_LABEL, Feature
from swarm.model import JobStatus, Service, TaskState, UpdateState
from swarm.reports.homes import status_of
from swarm.reports.job_health import failure_of, is_scheduled, last_success
from swarm.reports.restore import replace_command
from swarm.reports.rollout import OBSTACLES, RolloutPhase, RolloutReport, SlotPhase, WaitCause
from swarm.reports.task_errors import shareable_error
from swarm.reports.writers import two_writers
from swarm.settings.addressing import FALLBACK, has_fallback
from swarm.settings.allowlists import effective_key
from swarm.settings.local_data import risk_of
from swarm.settings.pins import pin_of
from swarm.settings.policy import STACK_LABEL
from swarm.status_messages import split_warnings
from swarm.util.durations import SECOND
from swarmctl.diagnose.check import Check, note, quoted_command, warning
from swarmctl.diagnose.health.cluster_facts import ClusterFacts
from swarmctl.diagnose.health.discovery import (
    advise_fallback,
    fallback_command,
    misses_health_check,
)
from swarmctl.text import listed

MAX_DELAY: Final = 120 * SECOND
"""Delay in nanoseconds after which a scheduled run that has not started is overdue."""

_WORTH_NAMING: Final = OBSTACLES | {WaitCause.RESTART_DELAY, WaitCause.EXTERNAL_SCHEDULER}

_CHANGES: Final = {
    UpdateState.UPDATING: " while it is being updated",
    UpdateState.ROLLBACK_STARTED: " while it is being rolled back",
}


def judge_services(facts: ClusterFacts) -> Iterator[Check]:
    """Report problems of services. They are never failures, because the cluster itself works."""
    for service in sorted(
        facts.services.values(), key=lambda service: service.spec.annotations.name
    ):
        if service.stopped:
            continue
        waiting = list(_judge_homes(facts, service))
        if service.job_status is None:
            progress = _judge_tasks(facts, service, explained=len(waiting))
        else:
            progress = _judge_job(facts, service, service.job_status)
        risks = (*_judge_data(facts, service), *_judge_clients(facts, service))
        exits = _judge_unknown_exits(facts, service)
        for check in (*waiting, *progress, *exits, *risks, *_judge_engine_warnings(facts, service)):
            yield check.about(service=service.id)


def all_is_well(facts: ClusterFacts) -> str:
    """Return the text for services without problems. It names those that are not running."""
    text = "no service lacks tasks, and no job has failed"
    services = facts.services_by_name.items()
    if finished := [name for name, service in services if facts.count_finished(service)]:
        text += f"; finished with exit status 0: {listed(finished)}"
    if stopped := [name for name, service in services if service.stopped]:
        text += f"; stopped: {listed(stopped)}"
    return text


def _judge_tasks(facts: ClusterFacts, service: Service, *, explained: int) -> Iterator[Check]:
    """Report a service's paused update or missing tasks.

    ``explained`` is the number of missing tasks that other findings already cover.
    """
    name = service.spec.annotations.name
    update = service.update_status
    running, wanted = facts.count_tasks(service)
    if running + explained < wanted:
        text = f"{name} has {running} of {wanted} tasks running"
        if hosts := _unknown_hosts(facts, service):
            text = (
                f"{name} has {running} of {wanted} tasks that are known to run,"
                f" and may still be running on {listed(hosts)}"
            )
        change = _CHANGES.get(update.state, "") if update else ""
        check = _judge_missing(facts, service, text + change)
        has_errors = any(task.status.err for task in facts.tasks_of(service))
        yield replace(check, is_note=bool(change and running and not hosts and not has_errors))
        if not running:
            yield from _judge_discovery(facts, service)
    report = facts.rollouts.get(service.id)
    if report is not None and report.phase is RolloutPhase.UPDATING:
        yield from _judge_waiting_update(report)
    elif report is not None and report.old_version and report.phase is not RolloutPhase.PAUSED:
        command = f"swarm service update {name}"
        yield warning(
            "services",
            f"{name} is not up to date: {report.old_version.text}",
            f"deploy a version that works, or fix the cause and run '{command}'",
            "old-version",
        ).with_commands(command)
    if update and update.state is UpdateState.PAUSED and update.restart:
        text = f"the restart of {name} is paused: {update.message}"
        logs, command = f"swarm service logs {name}", "swarm compose restart"
        fix = f"see '{logs}', remove the cause, and run '{command}'"
        yield warning("services", text, fix, "update-paused").with_commands(logs, command)
    elif update and update.state is UpdateState.PAUSED and service.previous_spec:
        command = f"swarm service rollback {name}"
        advice = f"deploy a version that works, or run '{command}'"
        last = report.last_failure if report else None
        if last is not None and last.status.state is TaskState.COMPLETE:
            advice = (
                "if its program is meant to finish, set '--update-failure-action continue';"
                f" otherwise {advice}"
            )
        yield warning(
            "services",
            f"the update of {name} is paused: {update.message}",
            advice,
            "update-paused",
        ).cured_by(command)
    elif update and update.state in {UpdateState.PAUSED, UpdateState.ROLLBACK_PAUSED}:
        text = f"the rollback of {name} is paused: {update.message}"
        yield warning("services", text, "deploy a version that works", "update-paused")


def _judge_unknown_exits(facts: ClusterFacts, service: Service) -> Iterator[Check]:
    """Report a task that counts as running, although its node only waits for its exit code."""
    name = service.spec.annotations.name
    for task in facts.tasks_of(service):
        status = task.status
        has_no_process = status.container is not None and not status.container.pid
        if facts.is_running(task) and task.node_id in facts.ready and status.err and has_no_process:
            text = f"a task of {name} has exited: {status.err}"
            yield _see_tasks("services", text, name, "exit-unknown")
            return


def _unknown_hosts(facts: ClusterFacts, service: Service) -> list[str]:
    """Return the nodes that went down while they ran a task whose slot runs nowhere else."""
    tasks = facts.tasks_of(service)
    served = {task.slot or task.node_id for task in tasks if facts.is_running(task)}
    node_ids = {
        task.node_id
        for task in tasks
        if task.status.state is TaskState.RUNNING and (task.slot or task.node_id) not in served
    }
    return [name for name, node in facts.nodes.items() if node.id in node_ids]


def _judge_missing(facts: ClusterFacts, service: Service, text: str) -> Check:
    """Explain why a service lacks tasks, and whether the scheduler is going to start them."""
    name = service.spec.annotations.name
    errors = [task.status for task in facts.tasks_of(service) if task.status.err]
    latest = max(errors, key=lambda status: status.timestamp or 0, default=None)
    report = facts.rollouts.get(service.id)
    has_failed = report is not None and report.phase is RolloutPhase.FAILED
    details = [] if latest is None else [f"last error: {shareable_error(latest)}"]
    if has_failed:
        details.append("its restart policy starts no other task")
    elif report is not None and report.phase is RolloutPhase.CONVERGING and report.wait:
        # A pending task's error is the text of its wait.
        is_repeated = latest is not None and latest.state is TaskState.PENDING
        if report.wait.cause in _WORTH_NAMING and not is_repeated:
            details.append(report.wait.text)
    if details:
        text += f": {'; '.join(details)}"
    check = _see_tasks("services", text, name, "incomplete")
    if not has_failed:
        return check
    command = f"swarm service update --force {name}"
    fix = f"see '{_list_tasks(name)}', remove the cause, and run '{command}'"
    return replace(check, fix=fix).cured_by(command)


def _judge_waiting_update(report: RolloutReport) -> Iterator[Check]:
    if report.wait is not None and report.wait.cause in OBSTACLES:
        cause = report.old_version or report.wait
        text = f"the {report.kind.name.lower()} of {report.name} is held up: {cause.text}"
        yield _see_tasks("services", text, report.name, "update-waiting")


def _judge_discovery(facts: ClusterFacts, service: Service) -> Iterator[Check]:
    """Name the label that helps if a service without running tasks must be reached to start."""
    spec = service.spec
    name = spec.annotations.name
    labels = spec.annotations.labels
    if has_fallback(labels) or not (spec.task.networks or spec.networks):
        return
    if any(misses_health_check(task.status, facts.now) for task in facts.tasks_of(service)):
        advice = advise_fallback(name, labels, facts.nodes.values())
        yield warning(
            "services",
            f"no task of {name} is healthy, and without {FALLBACK} its name leads to none",
            f"if its peers must reach it first, {advice}",
            "late-discovery",
        ).with_commands(fallback_command(name))


def _judge_clients(facts: ClusterFacts, service: Service) -> Iterator[Check]:
    """Warn about nodes that cannot enforce a service's allowlist.

    Docker's managers may have stored it before a migration, without checking the nodes.
    """
    key = effective_key(service.spec)
    if not key:
        return
    unable = []
    for name, node in facts.nodes.items():
        if node.description is None or node.description.engine is None:
            continue
        features = node.description.engine.labels.get(FEATURES_LABEL, "").split(",")
        if Feature.CLIENT_LISTS not in features:
            unable.append(name)
    if unable:
        yield warning(
            "services",
            f"label {key} of {service.spec.annotations.name} has no effect on {listed(unable)}",
            "migrate these nodes; until then, any client can use the port there",
            "unenforced-clients",
        )


def _judge_engine_warnings(facts: ClusterFacts, service: Service) -> Iterator[Check]:
    """Pass on the engines' warnings about a service's current containers."""
    nodes: dict[str, set[str]] = {}
    for task in facts.tasks_of(service):
        if task.desired_state < TaskState.SHUTDOWN:
            _, warnings = split_warnings(task.status.message)
            for text in warnings:
                nodes.setdefault(text, set()).add(task.node_id)
    name = service.spec.annotations.name
    command = f"swarm service update --force {name}"
    for text, node_ids in nodes.items():
        hosts = [host for host, node in facts.nodes.items() if node.id in node_ids]
        yield note(
            "services",
            f"the engine on {listed(hosts)} warns about {name}: {text}",
            f"change the service, or fix the host and run '{command}'",
            "engine-warning",
        ).with_commands(command)


def _see_tasks(check: str, text: str, name: str, fault: str) -> Check:
    command = _list_tasks(name)
    return warning(check, text, f"'{command}' shows every task", fault).with_commands(command)


def _list_tasks(name: str) -> str:
    return f"swarm service ps --no-trunc {name}"


def _judge_homes(facts: ClusterFacts, service: Service) -> Iterator[Check]:
    """Report sticky slots that cannot start because the node with their data is unavailable."""
    homes = [home for home in facts.homes_of(service) if facts.is_in_use(home)]
    if not homes:
        return
    running = {task.slot for task in facts.tasks_of(service) if facts.is_running(task)}
    for home in homes:
        status = status_of(home, facts.nodes.values())
        if not status.problem or home.slot in running:
            continue
        slot = f"{home.service}.{home.slot}"
        text = f"{slot} cannot start: its data is on {status.hostname}, which {status.problem}"
        check = warning("data", text, status.advice, "home-unavailable")
        if status.successor:
            yield check.cured_by(quoted_command(status.advice))
        elif home.node_id in facts.ready:  # drained or paused
            command = f"swarm node update --availability active {home.node_id}"
            fix = f"when {status.hostname} may have tasks again, run '{command}'"
            yield replace(check, fix=fix).cured_by(command)
        elif pin_of(service.spec) == home.node_id:  # A release would leave the pin.
            fix = f"bring {status.hostname} back, or restore its data elsewhere and run"
            command = replace_command(home.node_id)
            yield replace(check, fix=f"{fix} '{command}'").with_commands(command)
        else:  # Offer no command, because releasing the slot abandons its data.
            fix = f"bring {status.hostname} back. Otherwise, {status.advice}"
            yield replace(check, fix=fix).with_commands(quoted_command(status.advice))


def _judge_data(facts: ClusterFacts, service: Service) -> Iterator[Check]:
    spec = service.spec
    name = service.spec.annotations.name
    if text := risk_of(spec, facts.nodes.values()):
        command = f"swarm service update --sticky {name}"
        fix = f"run '{command}', or use --sticky=false if it may move"
        if STACK_LABEL in spec.annotations.labels:
            fix = (
                f"add {STICKY_LABEL}=true to deploy.labels in the stack file, or false if it may"
                f" move; until the next deployment, run '{command}'"
            )
        if former := _former_nodes(facts, service):
            text += f". It has moved before, so its data may be on {listed(former)}"
            fix = (
                f"first make sure that it runs where its data is, as it will stay there. Then {fix}"
            )
        check = warning("data", text, fix, "unprotected-data")
        check = check.with_commands(command) if former else check.cured_by(command)
        yield replace(check, title=f"{name} can lose its data")
    for risk in two_writers(spec):
        fix = risk.fix
        command = quoted_command(risk.fix)
        nodes = [home.node_id for home in facts.homes_of(service) if facts.is_in_use(home)]
        is_shared = len(set(nodes)) < len(nodes)
        if is_shared:  # the limit alone would leave a slot waiting for ever
            fix += "; then move the slots that share a node with 'swarm service release'"
        check = warning("data", risk.text, fix, "two-writers")
        check = check.with_commands(command) if is_shared else check.cured_by(command)
        yield replace(check, title=f"the data of {name} can have two writers")


def _former_nodes(facts: ClusterFacts, service: Service) -> set[str]:
    """Return the names of the nodes that a service's slots have moved away from."""
    tasks = [task for task in facts.tasks_of(service) if task.node_id]
    current = {task.slot: task.node_id for task in tasks if task.desired_state < TaskState.SHUTDOWN}
    former = set()
    for task in tasks:
        state = task.status.state
        has_run = state >= TaskState.RUNNING and state is not TaskState.REJECTED
        has_moved = task.slot in current and current[task.slot] != task.node_id
        if has_run and has_moved:
            former.add(task.node_id)
    return {name for name, node in facts.nodes.items() if node.id in former}


def _judge_job(facts: ClusterFacts, job: Service, status: JobStatus) -> Iterator[Check]:
    name = job.spec.annotations.name
    tasks = facts.tasks_of(job)
    if failure := failure_of(job, tasks):
        text = f"job {name} has failed: {failure}"
        report = facts.rollouts.get(job.id)
        if report is not None and any(slot.phase is SlotPhase.RETRYING for slot in report.slots):
            text += ". It will be retried"
        if is_scheduled(status):
            success = last_success(status)
            success_time = _time(success) if success else "none recorded"
            text += f". Last success: {success_time}"
        command = f"swarm service update --force {name}"
        logs = f"swarm service logs {name}"
        fix = f"see '{logs}', remove the cause, and run '{command}'"
        yield warning("jobs", text, fix, "job-failed").with_commands(logs).cured_by(command)
    for task in tasks:
        is_waiting = task.status.state is TaskState.PENDING and task.status.err
        if is_waiting and task.desired_state < TaskState.SHUTDOWN:
            text = f"job {name} has a task that cannot start: {task.status.err}"
            yield _see_tasks("jobs", text, name, "job-pending")
            break
    if status.paused:
        command = f"swarm service update --label-rm {PAUSED_LABEL} {name}"
        fix = f"to resume it, run '{command}'"
        yield note("jobs", f"the schedule of {name} is paused", fix, "job-paused").cured_by(command)
    due = status.next_execution
    if due and facts.now > due + MAX_DELAY and SCHEDULER_LABEL not in job.spec.annotations.labels:
        text = f"job {name} is overdue: the run of {_time(due)} has not started"
        fix = "check the leader's clock, and that the built-in scheduler is turned on"
        if status.running:
            text += f", because that of {_time(status.last_execution or 0)} has not ended"
            fix = f"limit the duration of a run with the label {TIMEOUT_LABEL}, such as 1h"
        yield warning("jobs", text, fix, "job-overdue")


def _time(nanoseconds: int) -> str:
    return f"{datetime.fromtimestamp(nanoseconds // SECOND, UTC):%Y-%m-%d %H:%M} UTC"
