"""Frees the images that a project no longer needs, on the managers and in this node's engine.

A built image gets the tag under which tasks run it. So it can be recognized once the next build has
taken its name, and removing that tag deletes the image unless a user has given it another.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable, Iterator
from typing import Final
from urllib.parse import quote

from swarm.api.docker.swarmkit.control_pb2 import ListServicesRequest
from swarm.api.overswarm.v1.images_pb2 import FreeImagesRequest, ListImagesRequest
from swarm.client import Client
from swarm.docker.convert import Json
from swarm.errors import ConflictError, NotFoundError, SwarmError
from swarm.images.reference import PREFIX, Reference, is_local_tag, parse
from swarm.ssh.session import SshError
from swarmctl.cli.api import Api, path
from swarmctl.cli.printing.output import print_warning

_PROJECT_LABEL: Final = "com.docker.compose.project"
"""Label that Compose puts on the images that it builds with BuildKit."""


def free_old_images(api: Api, client: Client, project: str) -> None:
    """Free what a project's releases no longer need. Call this under its lock. Failures warn."""
    with _warning_on_failure():
        images = api.get(path("images", "json"))  # first, so that the managers know all its tags
        response = client.images.FreeImages(FreeImagesRequest(project=project))
        kept = {parse(reference).local_tag for reference in response.kept}
        built = []
        for image in images:
            for tag in filter(is_local_tag, image.get("RepoTags") or ()):
                if tag not in kept:
                    _remove(api, tag)
            if (image.get("Labels") or {}).get(_PROJECT_LABEL) == project:
                built.append(image)
        _remove_unnamed(api, client, built)


def free_replaced_images(api: Api, client: Client, image_ids: Collection[str]) -> None:
    """Remove the images whose names a build has taken, if they were never deployed."""
    with _warning_on_failure():
        dangling = api.get(path("images", "json", filters={"dangling": ["true"]}))
        _remove_unnamed(api, client, [image for image in dangling if image["Id"] in image_ids])


def tag_built_image(api: Api, name: str, image_id: str, reference: Reference) -> None:
    """Give a pushed image the tag under which tasks run it, unless an equal image has that.

    ``name`` must still lead to ``image_id``. Otherwise, the push may have read another image.
    """
    with _warning_on_failure():
        if _id_of(api, reference.local_tag) is None and _id_of(api, name) == image_id:
            repository = PREFIX + reference.name
            api.call("POST", path("images", image_id, "tag", repo=repository, tag=reference.digest))


def _id_of(api: Api, name: str) -> str | None:
    try:
        return str(api.get(f"/images/{quote(name, '/:@')}/json")["Id"])
    except NotFoundError:
        return None


def _remove_unnamed(api: Api, client: Client, images: Iterable[Json]) -> None:
    """Remove those of the images that have no name, unless the swarm knows them by their ID."""
    unnamed = [image["Id"] for image in images if not _has_name(image)]
    known = _known_digests(client) if unnamed else ()
    for image_id in unnamed:
        if not image_id.removeprefix("sha256:").startswith(tuple(known)):
            _remove(api, image_id)


def _has_name(image: Json) -> bool:
    """Return whether an image has a tag, or was pulled by its digest."""
    names = [*(image.get("RepoTags") or ()), *(image.get("RepoDigests") or ())]
    return any(not name.startswith("<none>") for name in names)


def _known_digests(client: Client) -> Collection[str]:
    """Return the digests of the swarm images, and the images of services, which may be IDs."""
    listing = client.images.ListImages(ListImagesRequest())
    digests = {parse(image.reference).digest for image in listing.images}
    for service in client.control.ListServices(ListServicesRequest()).services:
        for spec in (service.spec, service.previous_spec):
            digests.add(spec.task.container.image.removeprefix("sha256:"))
    return digests - {""}


def _remove(api: Api, name: str) -> None:
    """Remove a tag or an image, unless a container holds it. Then a later clean-up does."""
    with _warning_on_failure(), contextlib.suppress(ConflictError, NotFoundError):
        api.call("DELETE", f"/images/{name}")


@contextlib.contextmanager
def _warning_on_failure() -> Iterator[None]:
    try:
        yield
    except SwarmError as error:
        cause = "" if isinstance(error, SshError) else f": {error}"
        print_warning(f"an old image may remain on disk{cause}")
