"""Runs calls that wait for a disk outside the event loop.

A disk can hang for minutes. ``asyncio.to_thread`` is no place for such calls either: a few of them
would occupy all of its threads, which DNS and tasks need, and the process could not exit.

Files in ``/proc``, ``/sys``, ``/dev`` and the run directory are in memory and need none of this.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor, Future
from functools import partial
from typing import Any, Final, ParamSpec, TypeVar

import structlog

from swarm.errors import HostError

SHARED_THREADS: Final = 32
"""Maximum number of calls of :func:`on_disk` that run at once."""

DISK_TIMEOUT: Final = 2.0
"""How long work that can do without the disk waits for it, in seconds."""

P = ParamSpec("P")
T = TypeVar("T")

log = structlog.get_logger(component="disk")


class DiskQueue(Executor):
    """Runs blocking calls in up to ``threads`` threads. With one thread, they run in order.

    The threads exist only while there is work, and do not keep the process from exiting. A call
    that is cancelled before its turn is dropped; one that has begun runs to its end.
    """

    def __init__(self, threads: int = 1) -> None:
        self._spare_threads = threads
        self._lock = threading.Lock()
        self._calls: deque[tuple[Future[Any], Callable[[], Any]]] = deque()
        self._saves: dict[str, Callable[[], object]] = {}

    async def run(self, call: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Wait for a call, and return its result."""
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self, partial(call, *args, **kwargs))

    async def read(self, call: Callable[[], T], fallback: T) -> T:
        """Return the result of a call, or ``fallback`` if it takes longer than ``DISK_TIMEOUT``."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(DISK_TIMEOUT):
                return await self.run(call)
        return fallback

    def save(self, subject: str, write: Callable[[], object]) -> None:
        """Queue a write without waiting for it. It replaces a waiting write of the same subject.

        If it raises HostError, the event ``SUBJECT.unsaved`` is logged.
        """
        with self._lock:
            is_queued = subject in self._saves
            self._saves[subject] = write
        if not is_queued:
            asyncio.get_running_loop().run_in_executor(self, self._save, subject)

    async def flush(self) -> None:
        """Give the calls in a queue with one thread up to ``DISK_TIMEOUT`` to finish."""
        await self.read(lambda: None, None)

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        future: Future[T] = Future()
        with self._lock:
            if self._spare_threads:
                threading.Thread(target=self._work, name="disk", daemon=True).start()
                self._spare_threads -= 1
            else:
                # Callers that time out and try again must not fill the queue while a disk hangs.
                self._calls = deque(call for call in self._calls if not call[0].cancelled())
            self._calls.append((future, partial(fn, *args, **kwargs)))
        return future

    def _save(self, subject: str) -> None:
        with self._lock:
            write = self._saves.pop(subject)
        try:
            write()
        except HostError as error:
            log.warning(f"{subject}.unsaved", reason=str(error))  # noqa: G004

    def _work(self) -> None:
        while True:
            with self._lock:
                if not self._calls:
                    self._spare_threads += 1
                    return
                future, call = self._calls.popleft()
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(call())
                except BaseException as error:  # noqa: BLE001  # The caller receives it.
                    future.set_exception(error)


_shared: Final = DiskQueue(SHARED_THREADS)


async def on_disk(call: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Run a call that waits for a disk in a thread, and return its result.

    Calls that need an order, or that are repeated after a timeout, need their own DiskQueue.
    """
    return await _shared.run(call, *args, **kwargs)
