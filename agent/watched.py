"""Lets one part of the agent wait for the state of another, without polling it."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from typing import Final, Generic, TypeVar

T = TypeVar("T")
V = TypeVar("V")

_EARLY: Final = 0.002  # seconds; the event loop rounds to milliseconds, so a sleep may end early


async def wait_for(event: asyncio.Event, seconds: float | None) -> None:
    """Wait until an event is set, but no longer than ``seconds``."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()


async def next_poll(interval: float) -> None:
    """Sleep until the clock reaches the next multiple of ``interval``.

    This aligns polling loops so that they share wake-ups, which cost more than most polls do.
    """
    await asyncio.sleep(seconds_to_next_poll(interval))


def seconds_to_next_poll(interval: float) -> float:
    """Return how long :func:`next_poll` would sleep."""
    now = asyncio.get_running_loop().time()
    return interval + _EARLY - (now + _EARLY) % interval


class Changes:
    """Lets tasks wait for a state change. The owner calls :meth:`notify` after each change."""

    def __init__(self) -> None:
        self._event = asyncio.Event()

    def notify(self) -> None:
        self._event.set()
        self._event.clear()

    async def changed(self, seconds: float | None = None) -> None:
        """Wait for the next change, but no longer than ``seconds``."""
        await wait_for(self._event, seconds)

    async def until(self, condition: Callable[[], object], seconds: float | None = None) -> bool:
        """Wait until a condition holds, but no longer than ``seconds``; return whether it does."""
        if condition():
            return True
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while not condition():
                    await self._event.wait()
        return bool(condition())

    async def values(self, read: Callable[[], V]) -> AsyncIterator[V]:
        """Yield the result of ``read`` now and whenever it changes.

        A slow consumer only gets the latest value.
        """
        while True:
            seen = read()
            yield seen
            while read() == seen:
                await self.changed()


class ChangedKeys:
    """Records which items of a collection change, so that readers need not compare them all."""

    def __init__(self) -> None:
        self._unread: dict[object, dict[str, None]] = {}  # the keys in order, by reader

    def add(self, key: str) -> None:
        for keys in self._unread.values():
            keys[key] = None

    @contextlib.contextmanager
    def reader(self, initial: Iterable[str]) -> Iterator[Callable[[], list[str]]]:
        """Provide a function that returns the keys that were added since its last call.

        Its first result begins with ``initial``.
        """
        keys = dict.fromkeys(initial)

        def take() -> list[str]:
            taken = list(keys)
            keys.clear()
            return taken

        self._unread[take] = keys
        try:
            yield take
        finally:
            del self._unread[take]


class Wakeup(asyncio.Event):
    """An event that signals new work to a single consumer task."""

    async def take(self, seconds: float | None = None) -> None:
        """Wait up to ``seconds`` for the event to be set, and then clear it."""
        await wait_for(self, seconds)
        self.clear()


class Watched(Changes, Generic[T]):
    """An observable value. Async iteration yields it now and after each change."""

    def __init__(self, value: T) -> None:
        super().__init__()
        self.value = value

    def set(self, value: T) -> None:
        if value != self.value:
            self.value = value
            self.notify()

    def __aiter__(self) -> AsyncIterator[T]:
        return self.values(lambda: self.value)
