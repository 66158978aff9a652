"""Downloads swarm images from the managers, for agents and for other managers."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import AsyncGenerator, Callable, Sequence
from typing import Any, Final, TypeAlias

import grpc.aio

from swarm.api.overswarm.v1 import images_pb2 as pb
from swarm.api.overswarm.v1.images_pb2_grpc import ImageTransferStub
from swarm.errors import (
    DeadlineError,
    ExhaustedError,
    HostError,
    NotFoundError,
    PreconditionError,
    SwarmError,
    UnimplementedError,
    WireError,
    error_of,
)
from swarm.images import config
from swarm.images.blobs import BlobDirectory, BlobWriter, CorruptBlobError, disk_errors
from swarm.images.reference import Reference
from swarm.net.dialer import TlsDialer
from swarm.net.grpc_errors import explain
from swarm.util.backoff import Backoff
from swarm.util.disk import on_disk

CALL_SECONDS: Final = 10.0
STALL_SECONDS: Final = 30.0
"""Time without a message after which a stream is abandoned."""

GIVE_UP_SECONDS: Final = 60.0
"""How long a download keeps trying while no manager delivers anything."""

RETRY_SECONDS: Final = (0.25, 4.0)

_FIXED_WINDOW: Final = (("grpc.http2.bdp_probe", 0), ("grpc.http2.lookahead_bytes", 4 << 20))
"""Channel options that bound the data which gRPC buffers for a slow disk."""

Progress: TypeAlias = Callable[[int, int], None]
"""A function that receives the number of bytes done, and their total."""


@contextlib.asynccontextmanager
async def connect(dialer: TlsDialer, address: str) -> AsyncGenerator[Any]:
    """Yield an ImageTransfer stub on a connection of its own. Failed calls raise SwarmError."""
    try:
        async with dialer.channel(address, options=_FIXED_WINDOW) as channel:
            yield ImageTransferStub(channel)
    except grpc.aio.AioRpcError as error:
        raise error_of(error.code().name, explain(error, "it")) from error


async def next_message(call: Any) -> Any:
    """Return a stream's next message, or None at its end. Raise DeadlineError if it stalls."""
    try:
        async with asyncio.timeout(STALL_SECONDS):
            message = await call.read()
    except TimeoutError as error:
        raise DeadlineError("it has stopped responding") from error
    return None if message is grpc.aio.EOF else message


class Download:
    """Downloads one image into a directory, and resumes from another manager if one fails.

    Args:
        dialer: connects to the managers.
        sources: returns the addresses of the managers.
        reference: the image.
        blobs: the destination. Blobs that it already has are skipped.
        preferred: the address to try first. The others are tried in random order.

    Attributes:
        patience: how long to keep trying while no manager delivers anything, in seconds.
    """

    def __init__(
        self,
        dialer: TlsDialer,
        sources: Callable[[], Sequence[str]],
        reference: Reference,
        blobs: BlobDirectory,
        preferred: str = "",
    ) -> None:
        self.reference = reference
        self.blobs = blobs
        self.patience = GIVE_UP_SECONDS
        self._dialer = dialer
        self._sources = sources
        self._preferred = preferred
        self._suspects: set[str] = set()  # digests of blobs that arrived damaged
        self._furthest = 0  # the most bytes that any attempt has reached
        self._deadline = 0.0

    async def fetch_config(self) -> pb.ImageRecord:
        """Download only the image's config. See :meth:`fetch`."""
        return await self._fetch(slice(0), lambda _done, _total: None)

    async def fetch(self, progress: Progress, *, skip: int = 0) -> pb.ImageRecord:
        """Download the config and all but the lowest ``skip`` layers, and return their list.

        Raises:
            NotFoundError: no manager has the image.
            PreconditionError: no manager delivers it.
            HostError: it cannot be written.
        """
        return await self._fetch(slice(skip, None), progress)

    async def _fetch(self, layers: slice, progress: Progress) -> pb.ImageRecord:
        backoff = Backoff(*RETRY_SECONDS)
        self._furthest = 0
        self._extend_deadline()
        while True:
            errors: dict[str, SwarmError] = {}
            for address in self._ordered_sources():
                try:
                    with disk_errors(self.blobs.root):
                        record = await self._fetch_from(address, layers, progress)
                except HostError:
                    raise
                except SwarmError as error:
                    errors[address] = error
                else:
                    self._preferred = address
                    return record
            self._raise_if_hopeless(errors)
            await asyncio.sleep(backoff.failed())

    def _ordered_sources(self) -> list[str]:
        addresses = list(self._sources())
        random.shuffle(addresses)
        return sorted(addresses, key=lambda address: address != self._preferred)

    def _extend_deadline(self) -> None:
        self._deadline = asyncio.get_running_loop().time() + self.patience

    def _raise_if_hopeless(self, errors: dict[str, SwarmError]) -> None:
        if all(isinstance(error, NotFoundError | UnimplementedError) for error in errors.values()):
            raise NotFoundError(
                f"no manager has the image {self.reference}: push it with 'swarm image push'"
            )
        if any(isinstance(error, ExhaustedError) for error in errors.values()):
            self._extend_deadline()  # that manager has the image, and is serving other nodes
        elif asyncio.get_running_loop().time() >= self._deadline:
            reasons = "; ".join(f"manager {address}: {error}" for address, error in errors.items())
            raise PreconditionError(f"cannot fetch the image {self.reference.name} ({reasons})")

    async def _fetch_from(self, address: str, layers: slice, progress: Progress) -> pb.ImageRecord:
        async with connect(self._dialer, address) as stub:
            record = await self._read_record(stub)
            missing = {}
            for layer in record.layers[layers]:
                if not await on_disk(self.blobs.has, layer.digest, layer.size):
                    missing[layer.digest] = layer
            total = sum(layer.size for layer in record.layers[layers])
            finished = total - sum(layer.size for layer in missing.values())

            def advance(position: int) -> None:
                done = finished + position
                progress(done, total)
                if done > self._furthest:
                    self._furthest = done
                    self._extend_deadline()

            for layer in missing.values():
                await self._read_blob(stub, layer, advance)
                finished += layer.size
        return record

    async def _read_record(self, stub: Any) -> pb.ImageRecord:
        """Download the image's record and config, and check both against the reference."""
        request = pb.ImageRequest(reference=str(self.reference))
        record: pb.ImageRecord = await stub.GetImage(request, timeout=CALL_SECONDS)
        digest = self.reference.digest
        if record.reference != request.reference or record.config.digest != digest:
            raise WireError("it has offered another image")
        if record.config.size > config.MAX_CONFIG_BYTES:
            raise WireError("the image's config is too large")
        if not await on_disk(self.blobs.has, digest, record.config.size):
            await self._read_blob(stub, record.config, lambda _: None)
        pinned = config.parse_untrusted(await on_disk(self.blobs.path(digest).read_bytes))
        if pinned.diff_ids != tuple(layer.diff_id for layer in record.layers):
            raise WireError("it has offered the layers of another image")
        return record

    async def _read_blob(self, stub: Any, blob: pb.Blob, advance: Callable[[int], None]) -> None:
        writer = await on_disk(BlobWriter, self.blobs, blob.digest)
        await on_disk(self.blobs.require_space, blob.size - writer.size)
        request = pb.ReadBlobRequest(
            reference=str(self.reference),
            digest=blob.digest,
            offset=min(writer.size, blob.size),
            verify=blob.digest in self._suspects,
        )
        call = stub.ReadBlob(request)
        while writer.size <= blob.size and (chunk := await next_message(call)) is not None:
            await on_disk(writer.write, chunk.data)
            advance(writer.size)
        try:
            await on_disk(writer.finish, blob.digest)
        except CorruptBlobError:
            if request.verify:
                raise
            # Ask the same manager again, so that it notices if its own file is damaged.
            call.cancel()
            self._suspects.add(blob.digest)
            await self._read_blob(stub, blob, advance)
