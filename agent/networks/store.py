"""Saves the records of this node's endpoints, and locks their containers."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import (
    AsyncIterator,
)
from contextlib import asynccontextmanager
from typing import Any
from weakref import WeakValueDictionary

from agent.networks.attachment import (
    Attachment,
)
from agent.networks.local import LocalNetworks
from agent.watched import Changes


class EndpointStore:
    """Keeps each endpoint's record the same in memory and on disk.

    Attributes:
        changes: notified whenever an endpoint is saved or deleted.
        unconfirmed: the IDs of the task endpoints that an earlier agent has left, until their task
            confirms them (see :mod:`agent.networks.unconfirmed`).
        exited_tasks: the IDs of those of their tasks whose container has no process.
    """

    def __init__(self, local: LocalNetworks) -> None:
        self._local = local
        self.changes = Changes()
        self.unconfirmed: set[str] = set()
        self.exited_tasks: set[str] = set()
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    def save(self, attachment: Attachment) -> None:
        """Record a new or changed endpoint in memory, and then in its file.

        Its gossip announcements are derived from memory, so they change even if the write fails.
        """
        self._local.by_id[attachment.network_id].put(attachment)
        self.changes.notify()
        self._local.files.save_attachment(attachment)

    def amend(self, attachment: Attachment, /, **changes: Any) -> Attachment:
        """Change some fields of an endpoint, and return the result.

        The other fields keep their current values. Those in ``attachment`` may be outdated, because
        a task's stage changes without the container's lock.
        """
        current = self._local.attachment(attachment.endpoint_id)
        changed = dataclasses.replace(current or attachment, **changes)
        if current is not None:
            self.save(changed)
        return changed

    def delete(self, attachment: Attachment) -> None:
        """Delete the record of an endpoint that the kernel no longer has."""
        self._local.by_id[attachment.network_id].remove(attachment)
        self.unconfirmed.discard(attachment.endpoint_id)
        self._local.files.delete_attachment(attachment.endpoint_id)
        self.changes.notify()

    def lock(self, container_id: str) -> asyncio.Lock:
        """Return the lock of a container; it exists while anyone holds or awaits it."""
        return self._locks.setdefault(container_id, asyncio.Lock())

    @asynccontextmanager
    async def locked(self, endpoint_id: str) -> AsyncIterator[Attachment | None]:
        """Lock an endpoint's container; yield the endpoint, or None if it no longer exists."""
        while attachment := self._local.attachment(endpoint_id):
            async with self.lock(attachment.container_id):
                current = self._local.attachment(endpoint_id)
                # Otherwise, the container has been identified, and now has another lock.
                if current is None or current.container_id == attachment.container_id:
                    yield current
                    return
        yield None
