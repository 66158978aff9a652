"""Parks sockets in socket pairs, where they wait until the keeper process reads them.

A socket cannot be taken out of the middle of such a queue, so a change sends all of its sockets
again. To bound that work, further sockets go into further queues, which the main one contains.
"""

from __future__ import annotations

import socket
from collections.abc import Collection, Mapping
from typing import Final, TypeAlias

from agent.keeper import protocol
from agent.keeper.protocol import QUEUE, Held
from agent.linux.descriptors import lifted

QUEUE_SIZE: Final = 32
"""Maximum number of entries in one queue, not counting the queues within it."""

EntryId: TypeAlias = tuple[str, str]
"""The kind and the key of an entry."""


class _Queue:
    """A socket pair, and the entries that belong in it."""

    def __init__(self) -> None:
        flags = socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK
        self._writer, self.reader = map(lifted, socket.socketpair(type=flags))
        self.entries: dict[EntryId, Held] = {}
        self._messages = 0

    def open_entries(self) -> list[Held]:
        """Return the entries, except for those whose owner has closed them in the meantime."""
        return [held for held in self.entries.values() if held.is_open]

    def replace(self, entries: Collection[Held]) -> None:
        outdated = self._messages
        self._messages = protocol.send(self._writer, entries)
        for _ in range(outdated):
            self.reader.recv(1)  # A plain recv() makes the kernel close the descriptors.

    def extend(self, entries: Collection[Held]) -> None:
        self._messages += protocol.send(self._writer, entries)

    def close(self) -> None:
        self._writer.close()
        self.reader.close()


class ParkedSockets:
    """The sockets that wait for one keeper process. All methods may raise OSError."""

    def __init__(self) -> None:
        self._main = _Queue()
        self._inner: list[_Queue] = []
        self._queue_of: dict[EntryId, _Queue] = {}
        self._with_room: dict[_Queue, None] = {self._main: None}

    def fileno(self) -> int:
        """Return the descriptor from which the keeper process reads."""
        return self._main.reader.fileno()

    def change(self, changes: Mapping[EntryId, Held | None]) -> None:
        """Add or replace entries, and remove those whose value is None."""
        queues = len(self._inner)
        changed: set[_Queue] = set()
        for entry_id, held in changes.items():
            if held is not None:
                changed.add(self._put(entry_id, held))
            elif queue := self._queue_of.pop(entry_id, None):
                del queue.entries[entry_id]
                self._with_room[queue] = None
                changed.add(queue)
        for queue in changed - {self._main}:
            queue.replace(queue.open_entries())
        if self._main in changed or len(self._inner) > queues:
            self._main.replace([*self._main.open_entries(), *self._inner_as_entries()])

    def _put(self, entry_id: EntryId, held: Held) -> _Queue:
        queue = self._queue_of.get(entry_id)
        if queue is None:
            if not self._with_room:
                self._inner.append(_Queue())
                self._with_room[self._inner[-1]] = None
            queue = self._queue_of[entry_id] = next(iter(self._with_room))
        queue.entries[entry_id] = held
        if len(queue.entries) == QUEUE_SIZE:
            self._with_room.pop(queue, None)
        return queue

    def _inner_as_entries(self) -> list[Held]:
        return [
            Held(QUEUE, str(number), "", (), (queue.reader,))
            for number, queue in enumerate(self._inner)
        ]

    def append(self, held: Held) -> None:
        """Add a last entry, just before the keeper process reads them all."""
        self._main.extend([held])

    def close(self) -> None:
        for queue in (self._main, *self._inner):
            queue.close()
