"""An asyncio event loop in virtual time. Each simulated process has its own; all share one clock.

It supports tasks, futures, timers and executors, which is all that a manager needs. There are no
threads and no real waits, so equal seeds give equal runs.
"""

from __future__ import annotations

import asyncio
import contextvars
import errno
import math
from asyncio import events
from collections import deque
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, TypeVar

from support.managers.clock import VirtualClock

T = TypeVar("T")

Work = Callable[[Callable[..., Any], tuple[Any, ...], Callable[[Any], None]], None]
"""Makes a blocking call some time later, and passes on its result."""


class VirtualLoop(asyncio.AbstractEventLoop):
    """Runs callbacks until none is ready, and then waits for the clock.

    Attributes:
        paused: nothing runs, as after SIGSTOP; timers that are due wait.
        failures: errors that no caller handled.
    """

    def __init__(
        self,
        clock: VirtualClock,
        *,
        work: Work | None = None,
        after: Callable[[], None] | None = None,
        rate: float = 1.0,
    ) -> None:
        """Create a loop.

        Args:
            clock: the shared clock.
            work: does the work of executors.
            after: called after each turn.
            rate: seconds of this loop per second of the clock.
        """
        self._clock = clock
        self._work = work
        self._after = after
        self._rate = rate
        self._ready: deque[asyncio.Handle] = deque()
        self._context = contextvars.Context()
        self._turning = False
        self.paused = False
        self.failures: list[BaseException] = []

    # Running --------------------------------------------------------------------------------

    def turn(self) -> None:
        """Run until nothing is ready.

        Raises:
            BaseException: an error that no caller handled.
        """
        if self.paused or self._turning:
            return
        self._turning = True
        before = events._get_running_loop()
        # Another loop's task may be calling. Since Python 3.14, a thread has one current task.
        caller = before and asyncio.current_task(before)
        if caller:
            asyncio._leave_task(before, caller)
        events._set_running_loop(self)
        try:
            while self._ready:
                handle = self._ready.popleft()
                if not handle._cancelled:
                    handle._run()
        finally:
            events._set_running_loop(before)
            if caller:
                asyncio._enter_task(before, caller)
            self._turning = False
        if self.failures:
            raise self.failures[0]
        if self._after is not None:
            self._after()

    def spawn(self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a task whose errors must not be ignored."""
        task = self.create_task(coroutine)
        task.add_done_callback(lambda done: done.cancelled() or done.result())
        self.turn()
        return task

    # What asyncio asks of a loop --------------------------------------------------------------

    def time(self) -> float:
        return self._clock.now * self._rate / 1000

    def call_soon(  # type: ignore[override]
        self,
        callback: Callable[..., object],
        *args: Any,
        context: contextvars.Context | None = None,
    ) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self, context or self._context)
        self._ready.append(handle)
        return handle

    def call_later(  # type: ignore[override]
        self,
        delay: float,
        callback: Callable[..., object],
        *args: Any,
        context: contextvars.Context | None = None,
    ) -> asyncio.TimerHandle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(  # type: ignore[override]
        self,
        when: float,
        callback: Callable[..., object],
        *args: Any,
        context: contextvars.Context | None = None,
    ) -> asyncio.TimerHandle:
        timer = asyncio.TimerHandle(when, callback, args, self, context)
        self._clock.after(self._delay_of(timer), partial(self._fire, timer))
        return timer

    def _delay_of(self, timer: asyncio.TimerHandle) -> int:
        return max(0, math.ceil((timer.when() - self.time()) * 1000 / self._rate))

    def _fire(self, timer: asyncio.TimerHandle) -> None:
        if timer.cancelled():
            return
        if timer.when() - self.time() > 0.001:  # this loop's clock has stood still meanwhile
            self._clock.after(self._delay_of(timer), partial(self._fire, timer))
        else:
            self._ready.append(timer)
            self.turn()

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(  # type: ignore[override]
        self,
        coro: Coroutine[Any, Any, T],
        *,
        name: str | None = None,
        context: contextvars.Context | None = None,
    ) -> asyncio.Task[T]:
        return asyncio.Task(coro, loop=self, name=name, context=context)

    def run_in_executor(  # type: ignore[override]
        self, executor: object, func: Callable[..., T], *args: Any
    ) -> asyncio.Future[T]:
        """Do blocking work. The result arrives when virtual time has passed."""
        assert self._work is not None, "this loop has nobody for blocking work"
        future = self.create_future()

        def done(result: Any) -> None:
            if not future.done():
                future.set_result(result)
            self.turn()

        self._work(func, args, done)
        return future

    async def create_connection(self, *_: Any, **__: Any) -> Any:
        """Only the managers' own messages are simulated."""
        raise OSError(errno.ENETUNREACH, "there is no network")

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        error = context.get("exception")
        self.failures.append(error or AssertionError(context["message"]))

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return self._turning

    def is_closed(self) -> bool:
        return False

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Cancelled timers stay in the queue."""
