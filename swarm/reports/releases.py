"""The rules for a project's releases that managers and clients share. This module does no I/O.

Every list of releases has the oldest first.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from swarm.api.overswarm.v1 import releases_pb2 as pb
from swarm.api.overswarm.v1.releases_pb2 import Release

MAX_RELEASES: Final = 10
"""Number of releases that the managers keep for each project."""

RELEASES_WITH_IMAGES: Final = 3
"""Number of different good releases whose images the managers keep."""

LOCK_SECONDS: Final = 15
"""How long a project's lock lasts unless its holder renews it."""

_GOOD: Final = (pb.RELEASE_OUTCOME_SUCCEEDED, pb.RELEASE_OUTCOME_ADOPTED)


def is_good(release: Release) -> bool:
    """Return whether a release has succeeded, or was running when the records began."""
    return release.outcome in _GOOD


def origin_of(release: Release) -> int:
    """Return the number of the deployment that first had a release's specs."""
    return release.restores or release.number


def kept_images(releases: Sequence[Release]) -> set[str]:
    """Return the swarm images of the latest release, and of the last good ones."""
    images = set(releases[-1].images) if releases else set()
    origins: set[int] = set()
    for release in filter(is_good, reversed(releases)):
        origins.add(origin_of(release))
        if len(origins) > RELEASES_WITH_IMAGES:
            break
        images.update(release.images)
    return images


def default_target(releases: Sequence[Release]) -> Release | None:
    """Return the release that a rollback restores unless it is given a number.

    That is the last good one before the current one. A rollback takes the place of the release
    that it has restored, so a second one goes further back, and one that has failed is repeated.
    If the target of a failed rollback is not good either, the last good release is chosen.
    """
    if not releases:
        return None
    current = releases[-1]
    good = [release for release in reversed(releases) if is_good(release)]
    if current.restores and not is_good(current):
        same = [release for release in good if origin_of(release) == current.restores]
        return next(iter(same or good), None)
    return next((release for release in good if release.number < origin_of(current)), None)
