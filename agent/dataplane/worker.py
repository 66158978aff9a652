"""The one thread in which the data plane reads and changes the kernel."""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any, Concatenate, ParamSpec, TypeVar

from agent.dataplane.kernel.kernel import Kernel
from agent.dataplane.kernel.runner import PlanRunner
from agent.dataplane.model import DataplaneSettings
from agent.dataplane.reconciler import Reconciler
from agent.dataplane.stall_watch import StallWatch
from agent.places import Place
from swarm.errors import PreconditionError, SwarmError
from swarm.linux.nftables import Nftables, oldest_call, watching_calls

P = ParamSpec("P")
T = TypeVar("T")


class Worker:
    """Runs the reconciler's methods, one at a time.

    Args:
        stall_changed: called in the event loop when a stall begins or ends.

    Attributes:
        reconciler: None while the thread is not running.
        kernel: only valid while the thread is running.
        failures: calls that ended in an error.
        adoption_steps: counts the progress of a takeover, which is long but changes nothing.
    """

    def __init__(self, stall_changed: Callable[[], None]) -> None:
        self._thread: ThreadPoolExecutor
        self.reconciler: Reconciler | None = None
        self.kernel: Kernel
        self._runner: PlanRunner | None = None  # Kept, because a stall outlasts the reconciler.
        self.failures = 0
        self.adoption_steps = 0
        self._pending: deque[Future[Any]] = deque()
        self.watch = StallWatch(self._position, stall_changed)
        self._library_watch = StallWatch(oldest_call, stall_changed)

    @property
    def stalled_seconds(self) -> float:
        """How long this thread, or any thread's call of libnftables, has been stalled, or 0."""
        return max(self.watch.stalled_seconds, self._library_watch.stalled_seconds)

    @contextlib.asynccontextmanager
    async def running(self, settings: DataplaneSettings) -> AsyncIterator[None]:
        """Run the thread for the duration of the block, and until its last call has ended."""
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="dataplane")
        try:
            loop = asyncio.get_running_loop()
            create = partial(Kernel, settings, self._count_adoption_step)
            self.kernel = await asyncio.wrap_future(self._queue(create))
            self.reconciler = Reconciler(settings, self.kernel)
            self.reconciler.on_adoption_step = self._count_adoption_step
            self._runner = self.reconciler.runner
            try:
                with watching_calls(partial(self._library_watch.start_from_thread, loop)):
                    self._library_watch.start()  # for a call that is already running
                    yield
            finally:
                self.reconciler = None
                await asyncio.shield(loop.run_in_executor(self._thread, self.kernel.close))
        finally:
            self._thread.shutdown(wait=False)  # A stalled thread must not block the event loop.

    async def call(
        self, method: Callable[Concatenate[Reconciler, P], T], *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Call a method of the reconciler; raise PreconditionError if the thread is not running."""
        reconciler = self.reconciler
        if reconciler is None:
            raise PreconditionError("the data plane is not running")
        containers = self.kernel.monitor.containers

        def call() -> T:
            try:
                return method(reconciler, *args, **kwargs)
            finally:
                containers.subscribe()

        try:
            return await asyncio.wrap_future(self._queue(call))
        except SwarmError:
            self.failures += 1
            raise
        finally:
            self.watch.stop_if_idle()

    def submit(self, step: Callable[[Reconciler], object]) -> None:
        """Queue a function without waiting, if the thread is running. It must not raise."""
        if self.reconciler is not None:
            self._queue(partial(step, self.reconciler))

    def _queue(self, call: Callable[[], T]) -> Future[T]:
        future = self._thread.submit(call)
        self._pending.append(future)
        self.watch.start()
        return future

    def _count_adoption_step(self) -> None:
        self.adoption_steps += 1

    def _position(self) -> object:
        """Return the running call and the counts of its progress, or None if none runs."""
        while self._pending and self._pending[0].done():
            self._pending.popleft()
        if not self._pending:
            return None
        return self._pending[0], self.adoption_steps, self._runner.operations if self._runner else 0

    async def run_in(self, place: Place, step: Callable[[Nftables], T]) -> T:
        return await self.call(lambda node: node.run_in(place, step))
