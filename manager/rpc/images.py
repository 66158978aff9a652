"""The handlers of ``swarm image``, and of image transfers between nodes."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import aclosing
from pathlib import Path
from typing import Any, Final

import structlog

from manager.cluster.images import needs_image
from manager.images.evacuation import evacuate
from manager.images.host import HostSockets
from manager.images.importer import Importer
from manager.images.replicator import Replicator
from manager.images.retention import Needs, left_over, pushers
from manager.images.storage import blobs_of
from manager.images.transfers import TransferLimiter
from manager.rpc import audit
from manager.rpc.access import Caller
from manager.rpc.requests import StoreClient
from swarm.api.overswarm.v1 import images_pb2 as pb
from swarm.errors import (
    HostError,
    InvalidArgumentError,
    NotFoundError,
    PermissionDeniedError,
    PreconditionError,
)
from swarm.identity.certs import Role
from swarm.images.blobs import CHUNK_BYTES, disk_errors
from swarm.images.reference import parse
from swarm.util.disk import on_disk

PROGRESS_SECONDS: Final = 0.25

log = structlog.get_logger(__name__)


class Images:
    """Pushes, lists and removes images (``overswarm.v1.Images``).

    ``run_dir`` has the sockets of this host's daemon, which lead to its engine.
    """

    def __init__(self, client: StoreClient, replicator: Replicator, run_dir: Path) -> None:
        self._client = client
        self._replicator = replicator
        self._storage = replicator.storage
        self._host = HostSockets(run_dir)
        self._importing = asyncio.Lock()

    def PushImage(
        self, request: pb.PushImageRequest, caller: Caller
    ) -> AsyncGenerator[pb.ImageProgress]:
        if not caller.local:
            raise PermissionDeniedError("a manager accepts images only from its own host")
        status = pb.ImageProgress(step="Waiting for another push")
        return _with_progress(lambda: self._push(request, caller, status), status)

    async def _push(
        self, request: pb.PushImageRequest, caller: Caller, status: pb.ImageProgress
    ) -> None:
        if request.dry_run:
            async with self._importing:
                record = await _run_import(await self._new_importer(), request, status)
            status.reference = record.reference
            return
        try:
            record = await self._store(request, status)
        finally:
            await self._storage.sweep()
        audit.record(caller, [f"push image {record.reference}"], self._client.store.view)

        def show_copies(done: int, total: int) -> None:
            status.step = "Copying to the other managers"
            status.done_bytes = done
            status.total_bytes = total

        failures = await self._replicator.distribute(record, show_copies)
        status.warnings.extend(self._warnings(failures, "has no copy yet"))
        status.reference = record.reference

    async def _store(
        self, request: pb.PushImageRequest, status: pb.ImageProgress
    ) -> pb.ImageRecord:
        async with self._importing, self._storage.writing():
            importer = await self._new_importer()
            try:
                record = await _run_import(importer, request, status)
            except HostError:  # after other failures, the next push can reuse the blobs
                self._storage.release(importer.written)
                raise
            self._storage.release(importer.written)
            record.used_at = self._replicator.clock.wall()
            # The push must override a tombstone, even one from a manager whose clock is ahead.
            previous = self._storage.records.get(record.reference)
            record.pushed_at = max(record.used_at, previous.pushed_at + 1 if previous else 0)
            record.projects.extend(pushers(previous, request.project))
            await self._storage.add(record)
        return record

    async def _new_importer(self) -> Importer:
        return Importer(self._host, self._storage.blobs, await self._storage.layers())

    async def ListImages(self, _: pb.ListImagesRequest, caller: Caller) -> pb.ListImagesResponse:
        users, projects = Needs.of(await self._client.read())
        inventory = await self._replicator.exchange()
        copies = inventory.copies()
        response = pb.ListImagesResponse(
            manager_count=len(self._replicator.managers()),
            warnings=self._warnings(inventory.failures, "has not listed any images"),
        )
        for reference in sorted(copies.keys() | users.keys()):
            records = copies.get(reference, {})
            response.images.add(
                reference=reference,
                size=max((record.size for record in records.values()), default=0),
                pushed_at=max((record.pushed_at for record in records.values()), default=0),
                managers=sorted(map(self._replicator.name_of, records)),
                services=sorted(users.get(reference, ())),
                projects=sorted(projects.get(reference, ())),
            )
        return response

    async def RemoveImage(self, request: pb.ImageRequest, caller: Caller) -> pb.RemoveImageResponse:
        image = parse(request.reference)
        copies = (await self._replicator.exchange()).copies().get(request.reference)
        view = await self._client.read()
        needs = Needs.of(view)
        if services := needs.services.get(request.reference):
            raise PreconditionError(
                f"image {image.name} is in use, or needed for a rollback,"
                f" by these services: {', '.join(sorted(services))}"
            )
        if not copies:
            raise NotFoundError(f"no manager has the image {image}")
        audit.record(caller, [f"remove image {image}"], view)
        await self._replicator.remove([max(copies.values(), key=lambda copy: copy.pushed_at)])
        return pb.RemoveImageResponse(projects=sorted(needs.projects.get(request.reference, ())))

    async def FreeImages(
        self, request: pb.FreeImagesRequest, caller: Caller
    ) -> pb.FreeImagesResponse:
        view = await self._client.read()
        records = self._storage.records
        if old := left_over(view, records.values(), request.project, self._replicator.clock.wall()):
            audit.record(caller, [f"remove image {record.reference}" for record in old], view)
            await self._replicator.remove(old)
        kept = Needs.of(self._client.store.view).kept_by_nodes(records)
        return pb.FreeImagesResponse(kept=sorted(kept))

    async def Evacuate(self, _: pb.EvacuateRequest, caller: Caller) -> pb.EvacuateResponse:
        if self._storage.records:
            await self._client.read()  # an outdated store must not decide what is unused
            await evacuate(self._replicator, self._replicator.node_id)
        return pb.EvacuateResponse()

    def _warnings(self, failures: dict[str, str], consequence: str) -> list[str]:
        return sorted(
            f"manager {self._replicator.name_of(node_id)} {consequence}: {reason}"
            for node_id, reason in failures.items()
        )


class ImageTransfer:
    """Serves images to nodes and other managers (``overswarm.v1.ImageTransfer``)."""

    def __init__(self, client: StoreClient, replicator: Replicator) -> None:
        self._client = client
        self._replicator = replicator
        self._storage = replicator.storage
        self._limiter = TransferLimiter(replicator.clock.monotonic)
        self._needs = (-1, Needs({}, {}))  # The needs at a store index.

    async def GetImage(self, request: pb.ImageRequest, caller: Caller) -> pb.ImageRecord:
        await self._authorize(request.reference, caller)
        return await self._storage.require(request.reference)

    async def ReadBlob(
        self, request: pb.ReadBlobRequest, caller: Caller
    ) -> AsyncGenerator[pb.BlobChunk]:
        await self._authorize(request.reference, caller)
        record = await self._storage.require(request.reference)
        sizes = {blob.digest: blob.size for blob in blobs_of(record)}
        if request.digest not in sizes:
            raise NotFoundError("the image has no such blob")
        if request.offset > sizes[request.digest]:
            raise InvalidArgumentError("the offset is beyond the end of the blob")
        path = self._storage.blobs.path(request.digest)
        with self._limiter.admit(caller.node_id) as note_activity, disk_errors(path.parent):
            async with aclosing(_read(path, request.offset, verify=request.verify)) as chunks:
                async for data in chunks:
                    note_activity()
                    yield pb.BlobChunk(data=data)

    async def FindObsolete(self, request: pb.ImageTags, caller: Caller) -> pb.ImageTags:
        view = await self._client.read()
        index, needs = self._needs
        if index != self._client.store.index:
            needs = Needs.of(view)
            self._needs = (self._client.store.index, needs)
        references = needs.kept_by_nodes(self._storage.records)
        kept = {parse(reference).local_tag for reference in references}
        return pb.ImageTags(tags=sorted(set(request.tags) - kept))

    async def ExchangeRecords(self, request: pb.ImageRecords, caller: Caller) -> pb.ImageRecords:
        await self._replicator.merge(list(request.records))
        return pb.ImageRecords(records=await self._storage.summaries())

    def CopyImage(
        self, request: pb.ImageRecord, caller: Caller
    ) -> AsyncGenerator[pb.ImageProgress]:
        status = pb.ImageProgress()

        def show(done: int, total: int) -> None:
            status.done_bytes = done
            status.total_bytes = total

        return _with_progress(lambda: self._replicator.copy(request, caller.node_id, show), status)

    async def _authorize(self, reference: str, caller: Caller) -> None:
        image = parse(reference)
        identity = caller.peer.identity
        if identity is not None and identity.role is Role.MANAGER:
            return
        if needs_image(self._client.store.view, caller.node_id, image):
            return
        # A node can learn of its task before this manager does.
        if not needs_image(await self._client.read(), caller.node_id, image):
            raise PermissionDeniedError("this node has no task with that image")


async def _read(path: Path, offset: int, *, verify: bool) -> AsyncGenerator[bytes]:
    """Yield a blob from ``offset`` on. While verifying it, yield empty chunks as keepalives."""
    with await on_disk(path.open, "rb", buffering=0) as file:
        if verify:
            digest = hashlib.sha256()
            while data := await on_disk(file.read, CHUNK_BYTES):
                await asyncio.to_thread(digest.update, data)
                yield b""
            if digest.hexdigest() != path.name:
                log.warning("image.blob_damaged", file=str(path))
                await on_disk(path.unlink, missing_ok=True)
                raise NotFoundError("its copy of the image was damaged")
        file.seek(offset)
        while data := await on_disk(file.read, CHUNK_BYTES):
            yield data


async def _run_import(
    importer: Importer, request: pb.PushImageRequest, status: pb.ImageProgress
) -> pb.ImageRecord:
    """Run an importer in a thread, and copy its progress to ``status``."""
    thread = asyncio.create_task(on_disk(importer.run, request))
    try:
        while not thread.done():
            status.step, status.done_bytes, status.total_bytes = importer.progress
            await asyncio.wait([thread], timeout=PROGRESS_SECONDS)
        return thread.result()
    finally:
        importer.abort()
        await asyncio.gather(thread, return_exceptions=True)


async def _with_progress(
    work: Callable[[], Coroutine[Any, Any, None]], status: pb.ImageProgress
) -> AsyncGenerator[pb.ImageProgress]:
    """Run ``work``, which updates ``status``. Yield the status regularly, and after success."""
    task = asyncio.create_task(work())
    try:
        while True:
            await asyncio.wait([task], timeout=PROGRESS_SECONDS)
            if task.done():
                break
            yield status
        task.result()
        yield status
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
