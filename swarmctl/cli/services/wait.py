"""``--detach=false``: waits until a service has converged."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Final, NamedTuple

import click

from swarm.contract import ENGINE_WARNING, FETCHING_PREFIX
from swarm.errors import PreconditionError
from swarmctl.cli.api import Api, path
from swarmctl.cli.parsing.options import FunctionT, flag, is_turned_off
from swarmctl.cli.printing.output import Row, printable

POLL_INTERVAL: Final = 0.2
MONITOR: Final = 5 * 10**9
"""How long tasks must keep running for a service to count as converged, in nanoseconds.

``--update-monitor`` overrides it.
"""


def wait_options(command: FunctionT) -> FunctionT:
    """Add ``--detach`` and ``--quiet``, passed as ``wait`` and ``quiet``."""
    command = flag("-q, --quiet", "Suppress progress output")(command)
    return flag(
        "-d, --detach, wait",
        "Exit immediately (the default); --detach=false waits for the service to converge",
        callback=lambda ctx, param, _: is_turned_off(ctx, param),
    )(command)


class Progress(NamedTuple):
    """A service's progress; ``running`` holds the IDs of its running tasks."""

    text: str
    is_done: bool
    running: frozenset[str]


def wait_until_converged(api: Api, name: str, *, quiet: bool, is_rollback: bool = False) -> None:
    """Wait until a service's tasks run with its current spec, or its job has completed.

    Raises:
        PreconditionError: the update was paused or rolled back, a scheduled job has failed,
            or the service was removed.
    """
    service_id = api.get(path("services", name))["ID"]
    previous = Progress("", is_done=False, running=frozenset())
    since = time.monotonic_ns()
    while True:
        services, tasks = api.get(
            path("services", status=1, filters={"id": [service_id]}),
            path("tasks", filters={"service": [service_id], "_up-to-date": ["true"]}),
        )
        if not services:
            raise PreconditionError(f"service {name} was removed")
        current = progress(services[0], tasks, is_rollback=is_rollback)
        spec = services[0]["Spec"]
        if current.text != previous.text and not quiet:
            click.echo(printable(f"{spec['Name']}: {current.text}"), err=True)
        if current != previous:
            previous = current
            since = time.monotonic_ns()
        monitor = spec.get("UpdateConfig", {}).get("Monitor") or MONITOR
        if current.is_done and (not current.running or time.monotonic_ns() - since >= monitor):
            return
        time.sleep(POLL_INTERVAL)


def progress(service: Row, tasks: Sequence[Row], *, is_rollback: bool = False) -> Progress:
    """Return the progress of a service, given the tasks that have its current spec.

    Raises as :func:`wait_until_converged`.
    """
    update = service.get("UpdateStatus") or {}
    status = service["ServiceStatus"]
    state = update.get("State", "completed")
    if state.endswith("paused") or (state == "rollback_completed" and not is_rollback):
        outcome = "paused" if state.endswith("paused") else "rolled back"
        raise PreconditionError(f"service update {outcome}: {update.get('Message', '')}")
    job = service.get("JobStatus") or {}
    if job and update:  # a scheduled job whose update has started no run
        return Progress(update.get("Message", ""), is_done=True, running=frozenset())
    if job.get("LastError") and not job.get("Running"):
        raise PreconditionError(f"the run {job['LastResult']}: {job['LastError']}")
    mode, spec = next(iter(service["Spec"]["Mode"].items()))
    if mode.endswith("Job"):
        iteration = service.get("JobStatus", {}).get("JobIteration")
        tasks = [task for task in tasks if task.get("JobIteration") == iteration]
    running = frozenset(task["ID"] for task in tasks if task["Status"]["State"] == "running")
    if mode.endswith("Job"):
        done = status["CompletedTasks"]
        verb = "completed"
        wanted = spec.get("TotalCompletions", len({task.get("NodeID") for task in tasks}))
    else:
        # The managers' count leaves out the tasks on nodes that are down.
        done = min(len(running), status.get("RunningTasks", len(running)))
        wanted = status["DesiredTasks"]
        verb = "running"
    # The tasks of a global service, and thus their number, appear a moment after it is created.
    is_done = (
        done == wanted
        and state.endswith("completed")
        and bool(wanted or mode.startswith("Replicated"))
    )
    text = f"{done} of {wanted} tasks {verb}"
    errors = [task["Status"] for task in tasks if task["Status"].get("Err")]
    _, _, obstacle = update.get("Message", "").partition("; waiting for ")
    preparing = [task["Status"] for task in tasks if task["Status"]["State"] == "preparing"]
    messages = [status.get("Message", "") for status in preparing]
    downloads = [message for message in messages if message.startswith(FETCHING_PREFIX)]
    if downloads:
        text += f" ({downloads[0]})"
    elif obstacle:
        text += f" (waiting for {obstacle})"
    elif errors and not is_done:
        latest = max(errors, key=lambda status: status["Timestamp"])
        text += f" (last error: {latest['Err']})"
    if warnings := _engine_warnings(tasks):
        text = ENGINE_WARNING.join((text, *warnings))
    return Progress(text, is_done, running)


def _engine_warnings(tasks: Sequence[Row]) -> list[str]:
    warnings: set[str] = set()
    for task in tasks:
        if task.get("DesiredState") not in {"shutdown", "remove"}:
            warnings.update(task["Status"].get("Message", "").split(ENGINE_WARNING)[1:])
    return sorted(warnings)
