"""Writes a daemon's standard error in a thread.

It leads to a file, or to a journal that writes to one. If that disk hangs, a direct write would
stop the event loop.
"""

from __future__ import annotations

import atexit
import contextlib
import io
import os
import sys
import threading
from typing import Final

import structlog

from swarm.util.disk import DISK_TIMEOUT

MAX_BACKLOG: Final = 4 << 20
"""Maximum number of bytes that wait to be written. Further messages are counted and dropped."""

LINGER: Final = 1.0
"""Seconds after which an idle writer thread ends, so that a quiet process does not keep one."""

log = structlog.get_logger(component="log")


class BackgroundStream(io.TextIOBase):
    """A text stream on a file descriptor, whose writes never wait and never fail."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._changed = threading.Condition()
        self._backlog = bytearray()
        self._dropped = 0
        self._has_writer = False

    def fileno(self) -> int:
        return self._descriptor

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)

    def write(self, text: str) -> int:
        data = text.encode(errors="backslashreplace")
        with self._changed:
            if len(self._backlog) + len(data) > MAX_BACKLOG:
                self._dropped += 1
            else:
                self._backlog += data
            self._changed.notify_all()
            if not self._has_writer:
                self._start_writer()
        return len(text)

    def _start_writer(self) -> None:
        try:
            threading.Thread(target=self._write_backlog, name="stderr", daemon=True).start()
            self._has_writer = True
        except RuntimeError:  # The interpreter is exiting, or the process has too many threads.
            with contextlib.suppress(OSError):
                del self._backlog[: os.write(self._descriptor, self._backlog)]

    def drain(self, seconds: float = DISK_TIMEOUT) -> None:
        """Wait up to ``seconds`` until everything has been written."""
        with self._changed:
            self._changed.wait_for(lambda: not self._backlog, seconds)

    def _write_backlog(self) -> None:
        while True:
            with self._changed:
                if not self._changed.wait_for(lambda: self._backlog or self._dropped, LINGER):
                    self._has_writer = False
                    return
                # Other processes share the descriptor, and a pipe keeps only short writes whole.
                line = self._backlog[: self._backlog.find(b"\n") + 1 or None]
            written = len(line)
            with contextlib.suppress(OSError):  # such as a full disk
                written = os.write(self._descriptor, line)
            with self._changed:
                del self._backlog[:written]
                if not self._backlog and (dropped := self._dropped):
                    self._dropped = 0
                    log.warning(
                        "log.dropped", messages=dropped, reason="standard error was blocked"
                    )
                self._changed.notify_all()


def write_in_background() -> None:
    """Replace ``sys.stderr`` with a BackgroundStream. The process must not fork afterwards."""
    sys.stderr = BackgroundStream(sys.stderr.fileno())
    atexit.register(drain)


def drain() -> None:
    """Wait briefly for pending output. Call this before ``os._exit`` or ``os.execv``."""
    if isinstance(sys.stderr, BackgroundStream):
        sys.stderr.drain()
