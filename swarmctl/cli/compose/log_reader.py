"""Reads the logs of several services in the order of time, and follows them."""

from __future__ import annotations

import contextlib
import queue
import threading
import time
from collections.abc import Callable, Collection, Iterator
from datetime import UTC, datetime
from typing import Final, NamedTuple

from swarm.docker.frames import ERROR_STREAM
from swarm.errors import SwarmError
from swarm.util.durations import SECOND
from swarmctl.cli.api import Api, path
from swarmctl.cli.compose.merging import Line, Sorter
from swarmctl.cli.printing.output import print_warning
from swarmctl.cli.services.logs import log_error, log_lines, task_of, unix_time

QUIET_SECONDS: Final = 2.0
"""How long the lines that have arrived wait for those of a silent node."""

GATHER_SECONDS: Final = 0.1
"""How long a new line waits for earlier ones from other nodes."""

POLL_SECONDS: Final = 1.0
"""Seconds between checks for new services."""

OVERLAP: Final = 5 * SECOND
"""How far following reaches back into the past lines, since a node's clock may be behind."""

MAX_UNREAD: Final = 1000


class _End(NamedTuple):
    error: SwarmError | OSError | None


class LogReader:
    """The logs between two times, in nanoseconds. ``tail`` limits the past lines of each task.

    One subscription reads the past, and has an end at which it can be sorted. Another follows, and
    has no limit, which would also drop the first lines of new tasks.
    """

    def __init__(self, api: Api, *, tail: str, since: int, until: int | None) -> None:
        self._api = api
        self._tail = tail
        self._since = since
        self._until = until
        self._until_text = b"~" if until is None else _time_text(until)
        self._began_at = time.time_ns()
        self._unread: queue.Queue[tuple[bool, Line | _End]] = queue.Queue(MAX_UNREAD)
        self._sorter = Sorter()

    def start(self, service_ids: Collection[str]) -> None:
        """Ask for the past lines."""
        self._subscribe(service_ids, follow=False, tail=self._tail, since=self._since)

    def past(self, *, waits: bool) -> Iterator[Iterator[Line]]:
        """Yield the past lines: in one batch, unless a node is silent.

        Without ``waits``, what is missing is left to :meth:`follow`.

        Raises:
            SwarmError: some lines are missing. All others have been yielded.
        """
        while True:
            item = self._next(QUIET_SECONDS)[1]
            if isinstance(item, Line):
                self._add(item)
                continue
            self._sorter.end_lines()
            yield self._sorter.take()
            if item is not None and item.error is not None:
                raise item.error
            if item is not None or not waits:
                return

    def follow(self, service_ids: Callable[[], Collection[str]]) -> Iterator[Iterator[Line]]:
        """Yield batches of new lines, until the end time or until no service is left."""
        since = max(self._since, self._began_at - OVERLAP)
        is_new = self._novelty_test(_time_text(since))
        followed: set[str] = set()
        while self._until is None or time.time_ns() < self._until:
            current = service_ids()
            if added := set(current) - followed:
                self._subscribe(added, follow=True, tail="all", since=since)
                followed |= added
            next_poll = time.monotonic() + POLL_SECONDS
            while time.monotonic() < next_poll:
                error = self._gather(is_new)
                yield self._sorter.take()
                if error is not None:
                    raise SwarmError(
                        f"stopped following the logs: {error}; run this command again, with"
                        " --since or --tail to skip older lines"
                    ) from error
            if not current:
                return

    def _novelty_test(self, since: bytes) -> Callable[[bool, Line], bool]:
        """Return a test for the lines that :meth:`past` has neither yielded nor left out."""
        shown = dict(self._sorter.latest)
        default = _time_text(self._began_at) if self._tail.strip("0") == "" else b""

        def is_new(is_followed: bool, line: Line) -> bool:
            if is_followed:
                return line.time > shown.get(line.task_id, default)
            return line.time < since  # a late answer; the newer lines are being followed

        return is_new

    def _gather(self, is_new: Callable[[bool, Line], bool]) -> SwarmError | OSError | None:
        """Collect lines for a moment. Return the error that has ended the following, if any."""
        deadline = time.monotonic() + GATHER_SECONDS
        is_quiet = True
        while (remaining := deadline - time.monotonic()) > 0:
            is_followed, item = self._next(remaining)
            if isinstance(item, Line):
                is_quiet = False
                if is_new(is_followed, item):
                    self._add(item)
            elif item is not None and is_followed:
                return item.error or SwarmError("the daemon has ended the stream")
            elif item is not None and item.error is not None:
                print_warning(str(item.error))
        if is_quiet:
            self._sorter.end_lines()
        return None

    def _add(self, line: Line) -> None:
        if line.time <= self._until_text:
            self._sorter.add(line)

    def _next(self, seconds: float) -> tuple[bool, Line | _End | None]:
        with contextlib.suppress(queue.Empty):
            return self._unread.get(timeout=seconds)
        return False, None

    def _subscribe(self, ids: Collection[str], *, follow: bool, tail: str, since: int) -> None:
        flags = {"stdout": 1, "stderr": 1, "timestamps": 1, "details": 1, "follow": int(follow)}
        filters = {"service": sorted(ids)}
        target = path("logs", filters=filters, tail=tail, since=unix_time(since), **flags)

        def read() -> None:
            error = None
            try:
                for line in _lines(self._api, target):
                    self._unread.put((follow, line))
            except (SwarmError, OSError) as failure:
                error = failure
            finally:
                self._unread.put((follow, _End(error)))

        threading.Thread(target=read, daemon=True).start()


def _lines(api: Api, target: str) -> Iterator[Line]:
    with api.stream(target) as response:
        for stream, data in log_lines(response, tty=False):
            if stream == ERROR_STREAM:
                raise log_error(data)
            moment, details, text = data.split(b" ", 2)
            yield Line(moment, task_of(details), stream, text)


def _time_text(nanoseconds: int) -> bytes:
    """Format a time like those of log lines."""
    seconds, fraction = divmod(max(nanoseconds, 0), SECOND)
    try:
        return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%dT%H:%M:%S}.{fraction:09d}Z".encode()
    except ValueError:  # after the year 9999
        return b"~"
