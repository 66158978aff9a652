"""Keeps the images of all managers alike.

Each manager regularly exchanges its records with the others, downloads the images that it lacks,
and drops those that have expired. A push or a removal also contacts the others at once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Container, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

import structlog

from manager.clock import Clock
from manager.cluster.images import images_in_use
from manager.images.retention import Needs
from manager.images.storage import ImageStorage, has_expired
from manager.store import Store
from manager.store.tables import name_of
from swarm.api.overswarm.v1 import images_pb2 as pb
from swarm.errors import InvariantError, SwarmError
from swarm.images.download import CALL_SECONDS, Download, Progress, connect, next_message
from swarm.images.reference import parse
from swarm.model import ManagerStatus
from swarm.net.dialer import TlsDialer
from swarm.util.backoff import Backoff

SYNC_SECONDS: Final = (2.0, 60.0)
"""First and final interval between synchronizations. It doubles after the manager's start."""

COPY_GIVE_UP_SECONDS: Final = 5.0
"""How long a copy waits for a source. It blocks other copies, and is repeated later anyway."""

log = structlog.get_logger(__name__)


@dataclass(slots=True)
class Inventory:
    """The records of each manager that has answered, and why the others have not, by node ID."""

    records: dict[str, list[pb.ImageRecord]] = field(default_factory=dict)
    failures: dict[str, str] = field(default_factory=dict)

    def copies(self) -> dict[str, dict[str, pb.ImageRecord]]:
        """Return the complete copies, by reference and then by node ID."""
        copies: dict[str, dict[str, pb.ImageRecord]] = {}
        for node_id, records in self.records.items():
            for record in records:
                if not record.removed:
                    copies.setdefault(record.reference, {})[node_id] = record
        return copies


@dataclass(kw_only=True)
class Replicator:
    """Copies images between this manager, ``node_id``, and the other ``managers``."""

    node_id: str
    storage: ImageStorage
    store: Store
    read_barrier: Callable[[], Awaitable[object]]
    managers: Callable[[], Mapping[str, ManagerStatus]]
    dialer: TlsDialer
    clock: Clock
    _copying: asyncio.Lock = field(default_factory=asyncio.Lock, init=False)

    async def run(self) -> None:
        """Synchronize until cancelled."""
        intervals = Backoff(*SYNC_SECONDS)
        while True:
            await asyncio.sleep(intervals.failed())
            try:
                await self.synchronize()
            except InvariantError:
                raise
            except SwarmError as error:
                log.warning("images.not_synchronized", reason=str(error))

    async def synchronize(self) -> None:
        """Copy the images that this manager lacks, and delete what has expired."""
        copies = (await self.exchange()).copies()
        if copies:
            await self._copy_missing(copies)
        if self.storage.records:
            await self.read_barrier()  # an outdated store must not decide what is unused
            await self.storage.expire(Needs.of(self.store.view).references(), self.clock.wall())
        await self.storage.sweep()

    async def _copy_missing(self, copies: dict[str, dict[str, pb.ImageRecord]]) -> None:
        used, released = Needs.of(self.store.view)
        for reference in sorted(copies, key=lambda reference: reference not in used):
            if self.node_id in copies[reference]:
                continue
            source, record = max(copies[reference].items(), key=lambda copy: copy[1].used_at)
            is_current = reference in released or not has_expired(record, self.clock.wall())
            is_wanted = is_current and await self.storage.lacks(record)
            if reference in used or is_wanted:
                try:
                    await self.copy(record, source, lambda _done, _total: None)
                except SwarmError as error:
                    log.warning("image.not_copied", image=reference, reason=str(error))

    async def exchange(self) -> Inventory:
        """Exchange records with the other managers, and return what everyone has."""
        inventory = Inventory()
        request = pb.ImageRecords(records=await self.storage.summaries())

        async def ask(node_id: str, stub: Any) -> None:
            response = await stub.ExchangeRecords(request, timeout=CALL_SECONDS)
            inventory.records[node_id] = list(response.records)

        inventory.failures = await self._call_peers(ask)
        for records in inventory.records.values():
            await self.merge(records)
        inventory.records[self.node_id] = await self.storage.summaries()
        return inventory

    async def merge(self, records: list[pb.ImageRecord]) -> None:
        """Apply the tombstones and newer times among ``records``."""
        has_tombstones = any(record.removed for record in records)
        used = images_in_use(self.store.view) if has_tombstones else {}
        await self.storage.merge(records, used, self.clock.wall())
        if has_tombstones:
            await self.storage.sweep()

    async def remove(self, records: Iterable[pb.ImageRecord]) -> None:
        """Remove images from all managers, unless they have been pushed again since."""
        now = self.clock.wall()
        tombstones = [
            pb.ImageRecord(
                reference=record.reference, removed=True, pushed_at=record.pushed_at, used_at=now
            )
            for record in records
        ]
        await self.merge(tombstones)
        await self.exchange()

    async def copy(self, offered: pb.ImageRecord, source_id: str, progress: Progress) -> None:
        """Download an image unless this manager has it, preferably from manager ``source_id``."""
        download = Download(
            self.dialer,
            lambda: list(self._peers().values()),
            parse(offered.reference),
            self.storage.blobs,
            preferred=self._peers().get(source_id, ""),
        )
        download.patience = COPY_GIVE_UP_SECONDS
        async with self._copying, self.storage.writing():
            if not await self.storage.has(offered.reference):
                await self.storage.add(await download.fetch(progress))
                log.info("image.copied", image=offered.reference)
        await self.merge([offered])

    async def distribute(
        self, record: pb.ImageRecord, progress: Progress, only: Container[str] | None = None
    ) -> dict[str, str]:
        """Have the other managers, or ``only`` some, copy an image.

        Return why some have not, by node ID.
        """
        done: dict[str, int] = {}

        async def follow_copy(node_id: str, stub: Any) -> None:
            done[node_id] = 0
            call = stub.CopyImage(record)
            while (message := await next_message(call)) is not None:
                done[node_id] = message.done_bytes
                progress(sum(done.values()), record.size * len(done))

        return await self._call_peers(follow_copy, only)

    def name_of(self, node_id: str) -> str:
        """Return a manager's host name, or its ID if it has none."""
        node = self.store.view.nodes.get(node_id)
        return node_id if node is None else name_of(node) or node_id

    def _peers(self) -> dict[str, str]:
        """Return the addresses of the other managers by node ID."""
        addresses = {node_id: status.addr for node_id, status in self.managers().items()}
        addresses.pop(self.node_id, None)
        return addresses

    async def _call_peers(
        self, action: Callable[[str, Any], Awaitable[None]], only: Container[str] | None = None
    ) -> dict[str, str]:
        """Run ``action`` with each other manager's ID and stub. Return the failures by node ID."""
        failures = {}

        async def call(node_id: str, address: str) -> None:
            try:
                async with connect(self.dialer, address) as stub:
                    await action(node_id, stub)
            except SwarmError as error:
                failures[node_id] = str(error)

        async with asyncio.TaskGroup() as group:
            for node_id, address in self._peers().items():
                if only is None or node_id in only:
                    group.create_task(call(node_id, address))
        return failures
