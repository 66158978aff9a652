"""The one thread in which the data plane reads and changes the kernel."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Concatenate, ParamSpec, TypeVar

from agent.dataplane.kernel.kernel import Kernel
from agent.dataplane.model import DataplaneSettings
from agent.dataplane.reconciler import Reconciler
from agent.places import Place
from swarm.errors import PreconditionError, SwarmError
from swarm.linux.nftables import Nftables

P = ParamSpec("P")
T = TypeVar("T")


class Worker:
    """Runs the reconciler's methods, one at a time.

    Attributes:
        reconciler: None while the thread is not running.
        kernel: only valid while the thread is running.
        failures: calls that ended in an error.
    """

    def __init__(self) -> None:
        self._thread: ThreadPoolExecutor
        self.reconciler: Reconciler | None = None
        self.kernel: Kernel
        self.failures = 0

    @contextlib.asynccontextmanager
    async def running(self, settings: DataplaneSettings) -> AsyncIterator[None]:
        with ThreadPoolExecutor(max_workers=1, thread_name_prefix="dataplane") as self._thread:
            loop = asyncio.get_running_loop()
            self.kernel = await loop.run_in_executor(self._thread, Kernel, settings)
            self.reconciler = Reconciler(settings, self.kernel)
            try:
                yield
            finally:
                self.reconciler = None
                # A cancelled task must not wait here. Leaving the executor's context does.
                self._thread.submit(self.kernel.close)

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
            return await asyncio.get_running_loop().run_in_executor(self._thread, call)
        except SwarmError:
            self.failures += 1
            raise

    def submit(self, step: Callable[[Reconciler], object]) -> None:
        """Queue a function without waiting, if the thread is running. It must not raise."""
        if self.reconciler is not None:
            self._thread.submit(step, self.reconciler)

    async def run_in(self, place: Place, step: Callable[[Nftables], T]) -> T:
        return await self.call(lambda node: node.run_in(place, step))
