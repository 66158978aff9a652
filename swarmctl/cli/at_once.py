"""Makes independent calls to the daemon at the same time, so that they cost one round trip."""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from threading import Thread
from typing import Any, Final, ParamSpec, Self, TypeVar

MAX_CALLS: Final = 32
"""Maximum number of calls that are under way together."""

P = ParamSpec("P")
T = TypeVar("T")


class AtOnce:
    """Collects calls in a ``with`` block, and makes them in threads when the block ends.

    Each call's result or error is then in its future. Unlike with a thread pool, Ctrl-C does not
    wait for a call that hangs.
    """

    def __init__(self) -> None:
        self._pending: deque[tuple[Callable[[], Any], Future[Any]]] = deque()

    def add(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        future: Future[T] = Future()
        self._pending.append((partial(function, *args, **kwargs), future))
        return future

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error: type[BaseException] | None, *_: object) -> None:
        if error is not None:
            return
        count = min(len(self._pending), MAX_CALLS)
        threads = [Thread(target=self._work, daemon=True) for _ in range(count)]
        try:
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()
        finally:
            self._pending.clear()  # After Ctrl-C, no further call begins.

    def _work(self) -> None:
        with contextlib.suppress(IndexError):  # No call is left.
            while True:
                call, future = self._pending.popleft()
                try:
                    future.set_result(call())
                except BaseException as error:  # noqa: BLE001  # The future raises it.
                    future.set_exception(error)
