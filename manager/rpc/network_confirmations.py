"""Tracks which nodes have given the attachable networks to their engines.

An engine refuses ``docker run --network`` for a network that it does not have yet, without asking
our driver. So the creation of a network is answered only once the nodes have confirmed it.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

CONFIRM_SECONDS: Final = 5.0
"""How long the creation of an attachable network waits for the nodes."""


@dataclass(slots=True)
class _Watcher:
    """A node that watches the attachable networks.

    Attributes:
        version: the newest network version that it has confirmed.
        is_awaited: false once it has left, or from a missed deadline to its next confirmation.
    """

    version: int = 0
    is_awaited: bool = True
    changed: asyncio.Event = field(default_factory=asyncio.Event)

    def notify(self) -> None:
        self.changed.set()
        self.changed.clear()


class NetworkConfirmations:
    """The confirmations of the nodes that are connected to this leader."""

    def __init__(self) -> None:
        self._watchers: dict[str, _Watcher] = {}

    @contextlib.contextmanager
    def expect(self, node_id: str) -> Iterator[None]:
        """Expect confirmations from a node for the duration of its stream."""
        watcher = self._watchers[node_id] = _Watcher()
        try:
            yield
        finally:
            watcher.is_awaited = False
            watcher.notify()
            if self._watchers.get(node_id) is watcher:
                del self._watchers[node_id]

    def confirm(self, node_id: str, version: int) -> None:
        watcher = self._watchers.get(node_id)
        if watcher is not None:
            watcher.version = max(watcher.version, version)
            watcher.is_awaited = True
            watcher.notify()

    async def wait(self, version: int) -> list[str]:
        """Wait for the nodes to confirm a version, and return the IDs of those that have not."""
        watchers = dict(self._watchers)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CONFIRM_SECONDS):
                for watcher in watchers.values():
                    while watcher.is_awaited and watcher.version < version:
                        await watcher.changed.wait()
        late = []
        for node_id, watcher in watchers.items():
            if watcher.version < version:
                watcher.is_awaited = False
                late.append(node_id)
        return late
