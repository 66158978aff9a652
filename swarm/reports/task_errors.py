"""Tells a task's error from the output of its health check, which may contain a password.

A starting task has that output as its whole error. A task that was stopped has it after
:data:`UNHEALTHY`, and so do the messages that quote its error. The runtime's error for a missing
program has its arguments too, if the whole command was given as one word.
"""

from __future__ import annotations

import re
from typing import Final

from swarm.model import TaskState, TaskStatus

UNHEALTHY: Final = "dockerexec: unhealthy container"
"""The cause in the error of a task that has failed its health check. Monitoring tools match it."""

_OUTPUT: Final = re.compile(f"(?<={UNHEALTHY}).+", re.DOTALL)
_ARGUMENTS: Final = re.compile(
    r"""(?: exec:\ \\*" | executable\ file\ ` )  # runc, also in the log's quotes, or crun
    [^\s"`]+ \  (.+?) (?: \\*":\ | `\ not\ found )""",
    re.DOTALL | re.VERBOSE,
)


def without_output(message: str) -> str:
    """Remove a health check's output and a command's arguments from a quoted task error."""
    if arguments := _ARGUMENTS.search(message):
        message = message.replace(f" {arguments[1]}", " [removed]")
    return _OUTPUT.sub("", message)


def shareable_error(status: TaskStatus) -> str:
    """Return a task's error without anything that its programs have printed."""
    has_process = status.container is not None and bool(status.container.pid)
    may_be_starting = status.state in {TaskState.STARTING, TaskState.ORPHANED}
    if status.err and has_process and may_be_starting:
        return "its health check has not passed"
    return without_output(status.err)
