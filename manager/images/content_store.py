"""Reads single files of an image from containerd, where Docker keeps them by digest.

Docker's API can only export a whole image, and exports nothing of one that lacks a layer. All
operations block.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

import grpc

from manager.images.engine import SILENCE_SECONDS, Platform
from swarm.api.overswarm.containerd.content_pb2 import ReadContentRequest
from swarm.api.overswarm.containerd.content_pb2_grpc import ContentStub
from swarm.errors import NotFoundError, SwarmError
from swarm.images.config import MAX_CONFIG_BYTES
from swarm.net import grpc_options

MAX_INDEX_DEPTH: Final = 4
"""How many indexes may lie between an image and the manifest for a platform."""


class UnusableStoreError(SwarmError):
    """containerd is unreachable, or does not have the image in a form that we know."""


class Manifest(NamedTuple):
    """An image's config, and the digests of the files with its layers."""

    config: bytes
    layers: list[str]


class ContentStore:
    """The files in one namespace of containerd. Digests are hexadecimal."""

    def __init__(self, channel: grpc.Channel, namespace: str) -> None:
        self._stub = ContentStub(channel)
        self._metadata = (("containerd-namespace", namespace),)

    def read(self, digest: str) -> Iterator[bytes]:
        """Yield a file in chunks, or raise NotFoundError. The caller must verify it."""
        request = ReadContentRequest(digest=f"sha256:{digest}")
        call = self._stub.Read(request, metadata=self._metadata, timeout=SILENCE_SECONDS)
        try:
            for response in call:
                yield response.data
        except grpc.RpcError as error:
            if call.code() is grpc.StatusCode.NOT_FOUND:
                raise NotFoundError(f"containerd has no file {digest[:12]}") from error
            raise UnusableStoreError(f"containerd: {call.details()}") from error
        finally:
            call.cancel()

    def manifest(self, descriptor: Any, platform: Platform) -> Manifest:
        """Return an image's manifest for a platform. ``descriptor`` is Docker's for the image."""
        try:
            for manifest in self._manifests(descriptor, platform, MAX_INDEX_DEPTH):
                config = self._document(manifest["config"])
                return Manifest(config, [_digest(layer) for layer in manifest["layers"] or ()])
        except (NotFoundError, ValueError, LookupError, TypeError, AttributeError) as error:
            raise UnusableStoreError(f"cannot read the image's manifest: {error}") from error
        raise UnusableStoreError(f"the image has no manifest for {platform}")

    def _manifests(self, descriptor: Any, platform: Platform, depth: int) -> Iterator[Any]:
        document = json.loads(self._document(descriptor))
        if "manifests" not in document:
            yield document
        elif depth:
            for entry in document["manifests"]:
                if "platform" not in entry or platform.accepts(Platform.of(entry["platform"])):
                    with contextlib.suppress(NotFoundError):  # that variant was not pulled
                        yield from self._manifests(entry, platform, depth - 1)

    def _document(self, descriptor: Any) -> bytes:
        if descriptor["size"] > MAX_CONFIG_BYTES:
            raise UnusableStoreError("the image's manifest or config is too large")
        digest = _digest(descriptor)
        data = b"".join(self.read(digest))
        if hashlib.sha256(data).hexdigest() != digest:
            raise UnusableStoreError(f"containerd's file {digest[:12]} is damaged")
        return data


@contextlib.contextmanager
def open_store(socket: Path, namespace: str) -> Iterator[ContentStore]:
    options = (
        *grpc_options.client(),
        ("grpc.default_authority", "localhost"),
    )
    with grpc.insecure_channel(f"unix:{socket}", options=options) as channel:
        yield ContentStore(channel, namespace)


def _digest(descriptor: Any) -> str:
    algorithm, _, digest = descriptor["digest"].partition(":")
    if algorithm != "sha256":
        raise UnusableStoreError(f"the image has {algorithm:.32} digests")
    return str(digest)
