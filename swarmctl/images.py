"""Pushes images from this manager's engine to the managers."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, TypeAlias

import grpc

from swarm.api.overswarm.v1 import images_pb2 as pb
from swarm.client import Client, translate_error
from swarm.errors import UnavailableError

PushProgress: TypeAlias = Callable[[str, int, int], None]
"""A function that receives the current step, its finished bytes, and their total or 0."""


class Pushed(NamedTuple):
    """A pushed image's reference, and a warning for each manager that has no copy."""

    reference: str
    warnings: tuple[str, ...]


class Push:
    """A push that has begun; see :func:`push_image`. The manager reads one image at a time."""

    def __init__(
        self,
        client: Client,
        image: str,
        *,
        name: str = "",
        platform: str = "",
        project: str = "",
        dry_run: bool = False,
    ) -> None:
        request = pb.PushImageRequest(
            image=image, name=name, platform=platform, project=project, dry_run=dry_run
        )
        self._client = client
        self._statuses = client.images.PushImage(request)

    def wait(self, progress: PushProgress | None = None) -> Pushed:
        status = pb.ImageProgress()
        try:
            for status in self._statuses:
                if progress is not None and not status.reference:
                    progress(status.step, status.done_bytes, status.total_bytes)
        except grpc.RpcError as error:
            raise translate_error(error, str(self._client.path)) from error
        if not status.reference:
            raise UnavailableError("the manager stopped during the push: push the image again")
        return Pushed(status.reference, tuple(status.warnings))


def push_image(
    client: Client,
    image: str,
    *,
    name: str = "",
    progress: PushProgress | None = None,
    platform: str = "",
    project: str = "",
) -> Pushed:
    """Store an image on all reachable managers. ``name`` defaults to the image's repository.

    ``platform``, such as ``linux/arm64``, selects a part of a multi-platform image. A deployment
    names its ``project``, whose later deployments then free the image.

    Raises:
        NotFoundError: the engine has no such image.
    """
    return Push(client, image, name=name, platform=platform, project=project).wait(progress)


def reference_of(client: Client, image: str, *, name: str = "", platform: str = "") -> str:
    """Return the reference that :func:`push_image` would, without storing anything."""
    return Push(client, image, name=name, platform=platform, dry_run=True).wait().reference
