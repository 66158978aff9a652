"""Tells a task's error from the output of its health check, which may contain a password.

A starting task has that output as its whole error. A task that was stopped has it after
:data:`UNHEALTHY`, and so do the messages that quote its error.
"""

from __future__ import annotations

import re
from typing import Final

from swarm.model import TaskState, TaskStatus

UNHEALTHY: Final = "dockerexec: unhealthy container"
"""The cause in the error of a task that has failed its health check. Monitoring tools match it."""

_OUTPUT: Final = re.compile(f"(?<={UNHEALTHY}).+", re.DOTALL)


def without_output(message: str) -> str:
    """Return a message that may quote a stopped task's error, up to the health check's output."""
    return _OUTPUT.sub("", message)


def shareable_error(status: TaskStatus) -> str:
    """Return a task's error without anything that its programs have printed."""
    has_process = status.container is not None and bool(status.container.pid)
    may_be_starting = status.state in {TaskState.STARTING, TaskState.ORPHANED}
    if status.err and has_process and may_be_starting:
        return "its health check has not passed"
    return without_output(status.err)
