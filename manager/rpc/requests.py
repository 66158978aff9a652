"""Helpers for RPC handlers: store access, request validation, encoding and retries."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Any, Final, TypeVar

from google.protobuf.message import Message

from manager.cluster.nodes import QuorumError
from manager.cluster.removed_networks import RemovalPendingError
from manager.cluster.versions import SeenVersion
from manager.rpc import audit
from manager.rpc.access import Caller
from manager.store import RepeatedError, Store, StoreObject, TableId, Transaction, View
from swarm.api import codec
from swarm.errors import InvalidArgumentError, StaleError, SwarmError

MAX_ID: Final = 128
"""Maximum length of an ID or name in a request.

Object IDs have 25 characters, and container IDs have 64.
"""

ENCODED_AT_ONCE: Final = 100
"""Number of objects encoded before yielding to the event loop. This takes about 10 ms."""

REMEMBERED: Final = 8192
"""Maximum number of messages that :class:`Encoder` caches. Each is about 1 KB."""

QUORUM_CHECK_SECONDS: Final = 1.5
"""Seconds within which a new leader hears from every reachable manager."""

REMOVAL_SECONDS: Final = 20.0
"""Maximum time that a new network waits for a removed network's subnet, in seconds.

By default tasks have 10 seconds to stop, and clients time out after 30.
"""

T = TypeVar("T")


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreClient:
    """Reads and writes the store on behalf of RPC callers."""

    store: Store
    read_barrier: Callable[[], Awaitable[object]]

    async def read(self) -> View:
        """Return the current cluster state with a linearizable read."""
        await self.read_barrier()
        return self.store.view

    def seen(self, table: TableId, item_id: str, index: int) -> SeenVersion:
        """Look up the version of an object that a caller has read."""
        return SeenVersion(index, self.store.find_version(table, item_id, index))

    async def write(self, caller: Caller, build: Callable[[Transaction], object]) -> View:
        """Commit a transaction at most once per request, and return the resulting state.

        Another client may already have removed what the transaction created. The request has still
        succeeded.
        """
        with contextlib.suppress(RepeatedError):
            await self.transact(caller, build)
        return self.store.view

    async def transact(
        self,
        caller: Caller,
        build: Callable[[Transaction], T],
        *,
        request_key: str = "",
        digest: bytes = b"",
    ) -> T:
        """Commit and audit a transaction, and return the result of ``build``.

        All changes that clients request go through this method.

        Raises RepeatedError if an earlier attempt of the request was committed.
        """
        changes: list[str] = []

        def build_and_describe(tx: Transaction) -> T:
            result = build(tx)
            changes[:] = audit.describe(tx)
            return result

        result = await self.store.transact(
            build_and_describe, request_id=request_key or caller.request_key, digest=digest
        )
        if changes:
            audit.record(caller, changes, self.store.view)
        return result


def required(value: str, what: str) -> str:
    """Return an ID or name from a request, or raise if it is empty or too long."""
    if not value:
        raise InvalidArgumentError(f"{what} must be provided")
    if len(value) > MAX_ID:
        raise InvalidArgumentError(f"{what} is longer than {MAX_ID} characters")
    return value


def required_field(request: Message, field: str) -> Any:
    """Return a field of a request, or raise InvalidArgumentError if it is not set."""
    if not request.HasField(field):
        raise InvalidArgumentError(f"{field.replace('_', ' ')} must be provided")
    return getattr(request, field)


class Encoder:
    """Encodes store objects as protobuf messages, with a cache for repeated list requests.

    If ``store`` is given, objects that are changed or deleted there are evicted from the cache.
    """

    def __init__(self, store: Store | None = None) -> None:
        self._known: dict[str, tuple[StoreObject, Any]] = {}
        self._store = store
        self._commits = store.watch() if store else None

    async def encode(self, items: Iterable[StoreObject]) -> list[Any]:
        """Encode objects as protobuf messages, which the caller must not modify.

        There may be thousands of objects, so this regularly yields to the event loop.
        """
        self._forget_changed()
        messages = []
        converted = 0
        for item in items:
            cached_item, message = self._known.get(item.id, (None, None))
            if cached_item is not item:  # Every change replaces the object.
                if len(self._known) >= REMEMBERED:
                    self._known.clear()
                message = codec.encode(item)
                self._known[item.id] = (item, message)
                converted += 1
                if converted % ENCODED_AT_ONCE == 0:
                    await asyncio.sleep(0)
            messages.append(message)
        return messages

    def _forget_changed(self) -> None:
        if self._store is None or self._commits is None:
            return
        try:
            while self._known and (commit := self._commits.next_nowait()):
                for change in commit.changes:
                    self._known.pop(change.item.id, None)
        except StaleError:
            self._known.clear()
        self._commits = self._store.watch()


async def retry_quorum_check(attempt: Callable[[], Awaitable[T]]) -> T:
    """Call ``attempt``, retrying quorum errors while a new leader contacts the other managers."""
    return await _retry(attempt, QUORUM_CHECK_SECONDS, lambda error: isinstance(error, QuorumError))


async def retry_during_removal(attempt: Callable[[], Awaitable[T]]) -> T:
    """Call ``attempt``, retrying while the tasks of a removed network are still stopping."""

    def is_temporary(error: SwarmError) -> bool:
        return isinstance(error, RemovalPendingError) and error.ends_by_itself

    return await _retry(attempt, REMOVAL_SECONDS, is_temporary)


async def _retry(
    attempt: Callable[[], Awaitable[T]], seconds: float, is_temporary: Callable[[SwarmError], bool]
) -> T:
    now = asyncio.get_running_loop().time
    deadline = now() + seconds
    while True:
        try:
            return await attempt()
        except SwarmError as error:
            if now() > deadline or not is_temporary(error):
                raise
        await asyncio.sleep(0.1)
