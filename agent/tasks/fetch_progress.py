"""Shows the download of a swarm image in the status of the task that waits for it."""

from __future__ import annotations

import time
from typing import Final

from agent.session.service import Session
from swarm.contract import FETCHING_PREFIX
from swarm.model import TaskState, TaskStatus
from swarm.util.backoff import Backoff
from swarm.util.sizes import show_size

REPORT_SECONDS: Final = (1.0, 10.0)
"""First and final interval between reports. Each report is written to the managers' log."""


class FetchProgress:
    """Reports a task's download progress to the managers, at growing intervals."""

    def __init__(self, session: Session, task_id: str) -> None:
        self._session = session
        self._task_id = task_id
        self._intervals = Backoff(*REPORT_SECONDS)
        self._due = time.monotonic() + self._intervals.failed()
        self._has_reported = False

    def update(self, done: int, total: int) -> None:
        is_final = self._has_reported and done == total
        if time.monotonic() < self._due and not is_final:
            return
        self._due = time.monotonic() + self._intervals.failed()
        self._has_reported = True
        message = f"{FETCHING_PREFIX}{show_size(done)} of {show_size(total)}"
        status = TaskStatus(timestamp=time.time_ns(), state=TaskState.PREPARING, message=message)
        self._session.report(self._task_id, status)
