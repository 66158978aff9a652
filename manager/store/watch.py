"""Streams the store's commits to watchers.

The store keeps a limited history. A watcher is only a position in it, so a slow one costs nothing.
If the history has moved past its position, it gets StaleError, reads the store again and restarts
the watch.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections import deque
from collections.abc import Iterable, Iterator, KeysView
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import takewhile
from typing import TypeAlias

from manager.store.log_format import StoreAction
from manager.store.tables import StoreObject, TableId
from swarm.errors import StaleError
from swarm.net.pacer import Pacer

HISTORY_COMMITS = 4096
HISTORY_CHANGES = 65536
"""Maximum total number of changes in the commit history. The latest commit is always kept."""
HISTORY_BYTES = 64 * 1024 * 1024
"""Maximum total size of the log entries in the commit history, in bytes."""
WOKEN_AT_ONCE = 16
"""Maximum number of watchers with topics that are woken in one event loop iteration."""

Topic: TypeAlias = TableId | str
"""What a watcher is interested in: a whole table, or the object with this ID."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Change:
    """An object that was created (``old`` is None), updated, or deleted (``new`` is None)."""

    kind: StoreAction
    table: TableId
    old: StoreObject | None
    new: StoreObject | None

    @property
    def item(self) -> StoreObject:
        """The new object, or the old one if it was deleted."""
        item = self.new or self.old
        assert item is not None  # noqa: S101  # one of the two exists
        return item


@dataclass(frozen=True, kw_only=True)
class Commit:
    """The changes of one log entry, in order. ``index`` is the version of the new objects."""

    index: int
    changes: tuple[Change, ...]
    time: int = 0
    """The time of the commit's latest transaction, in nanoseconds since the epoch."""
    size: int = 0
    """Size of the commit's log entry, in bytes."""

    @cached_property
    def topics(self) -> KeysView[Topic]:
        """The tables and objects that the commit changes, in a reproducible order."""
        topics: dict[Topic, None] = {}
        for change in self.changes:
            topics[change.table] = topics[change.item.id] = None
        return topics.keys()


class CommitHistory:
    """A bounded history of the store's most recent commits.

    Attributes:
        end: number of commits ever recorded, which is the position after the last one.
    """

    def __init__(self) -> None:
        self.end = 0
        self._commits: deque[Commit] = deque()
        self._changes = self._bytes = 0
        self._dropped = 0
        """Index of the last commit that is no longer kept."""
        self._recorded = asyncio.Event()
        """An event that is briefly set to wake the watchers after each commit."""
        self._listeners: set[asyncio.Event] = set()
        self._sleepers: dict[Topic, dict[asyncio.Future[int], None]] = {}
        self._pacer = Pacer()

    @property
    def start(self) -> int:
        """Position of the oldest commit in the history."""
        return self.end - len(self._commits)

    @property
    def changes(self) -> int:
        """Number of changes in the history."""
        return self._changes

    def record(self, commit: Commit) -> None:
        """Add a commit and wake the watchers."""
        self._commits.append(commit)
        self._changes += len(commit.changes)
        self._bytes += commit.size
        self.end += 1
        while len(self._commits) > 1 and (
            len(self._commits) > HISTORY_COMMITS
            or self._changes > HISTORY_CHANGES
            or self._bytes > HISTORY_BYTES
        ):
            dropped = self._commits.popleft()
            self._changes -= len(dropped.changes)
            self._bytes -= dropped.size
            self._dropped = dropped.index
        self._wake(commit.topics if self._sleepers else ())

    def reset(self, index: int) -> None:
        """Clear the history after a snapshot at ``index`` has replaced the state."""
        self._commits.clear()
        self._changes = self._bytes = 0
        self._dropped = index
        self.end += 1  # Make all existing watchers stale.
        self._wake(tuple(self._sleepers))

    def _wake(self, topics: Iterable[Topic]) -> None:
        self._recorded.set()
        self._recorded.clear()
        for listener in self._listeners:
            listener.set()
        sleepers = [sleeper for topic in topics for sleeper in self._sleepers.pop(topic, ())]
        for start in range(0, len(sleepers), WOKEN_AT_ONCE):
            group = sleepers[start : start + WOKEN_AT_ONCE]
            self._pacer.add(partial(_resolve, group, self.end - 1))

    def position_after(self, index: int) -> int:
        """Return the position of the first commit after ``index``.

        Raises:
            StaleError: commits after it were dropped.
        """
        if index < self._dropped:
            raise StaleError(
                f"changes after version {index} are kept only from {self._dropped} on; "
                "read the state again"
            )
        return self.start + bisect_right(self._commits, index, key=lambda commit: commit.index)

    def find_replaced(self, table: TableId, item_id: str, index: int) -> StoreObject | None:
        """Return version ``index`` of an object, if the history has the commit that replaced it."""
        later = takewhile(lambda commit: commit.index > index, reversed(self._commits))
        for commit in later:
            for change in commit.changes if item_id in commit.topics else ():
                old = change.old if change.table is table else None
                if old is not None and old.id == item_id and old.meta.version.index == index:
                    return old
        return None

    def at(self, position: int) -> Commit | None:
        """Return the commit at a position, or None if there is none yet.

        Raises:
            StaleError: it was dropped.
        """
        if position < self.start:
            raise StaleError("the watch fell behind the history of changes; read the state again")
        return self._commits[position - self.start] if position < self.end else None

    async def wait(self) -> None:
        """Wait until a commit is recorded or the history is reset."""
        await self._recorded.wait()

    async def wait_for(self, topics: frozenset[Topic]) -> int:
        """Wait for a commit on one of the topics, or a reset, and return its position."""
        sleeper: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        for topic in topics:
            self._sleepers.setdefault(topic, {})[sleeper] = None
        try:
            return await sleeper
        finally:
            for topic in filter(self._sleepers.__contains__, topics):
                self._sleepers[topic].pop(sleeper, None)
                if not self._sleepers[topic]:
                    del self._sleepers[topic]

    @contextmanager
    def waking(self, listener: asyncio.Event) -> Iterator[None]:
        """Set ``listener`` on every commit or reset for the duration of the context."""
        self._listeners.add(listener)
        try:
            yield
        finally:
            self._listeners.discard(listener)


def _resolve(sleepers: Iterable[asyncio.Future[int]], position: int) -> None:
    for sleeper in sleepers:
        if not sleeper.done():
            sleeper.set_result(position)


class Watch:
    """An endless asynchronous iterator over the store's commits, starting at a given position.

    With ``topics``, it skips the commits that concern none of them, and they do not wake it.

    Raises (from iteration):
        StaleError: commits were dropped before they were read, or a snapshot replaced the state.
    """

    def __init__(self, history: CommitHistory, position: int, topics: Iterable[Topic] = ()) -> None:
        self._history = history
        self._topics = frozenset(topics)
        self._position = position

    def __aiter__(self) -> Watch:
        return self

    async def __anext__(self) -> Commit:
        while (commit := self.next_nowait()) is None:
            if self._topics:
                self._position = await self._history.wait_for(self._topics)
            else:
                await self._history.wait()
        return commit

    def next_nowait(self) -> Commit | None:
        """Return the next commit, or None if there is none yet.

        Raises:
            StaleError: as in iteration.
        """
        while (commit := self._history.at(self._position)) is not None:
            self._position += 1
            if not self._topics or not commit.topics.isdisjoint(self._topics):
                break
        return commit

    def waking(self, listener: asyncio.Event) -> AbstractContextManager[None]:
        """Set ``listener`` whenever there may be a new commit, for the duration of the context.

        This is for callers that also wait for other things.
        """
        return self._history.waking(listener)
