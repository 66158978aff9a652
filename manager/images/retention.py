"""Decides which swarm images are still needed, by services or by the releases of projects."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from manager.cluster.images import images_in_use
from manager.releases import records as releases
from manager.store import View
from swarm.api.overswarm.v1.images_pb2 import ImageRecord


class Needs(NamedTuple):
    """The names of the services and of the projects that need each image, by its reference.

    A project needs the images of its recent releases. Unlike those of services, a user may remove
    them.
    """

    services: dict[str, set[str]]
    projects: dict[str, set[str]]

    @classmethod
    def of(cls, view: View) -> Needs:
        return cls(images_in_use(view), releases.images_of_releases(view))

    def references(self) -> set[str]:
        return self.services.keys() | self.projects.keys()

    def kept_by_nodes(self, records: Mapping[str, ImageRecord]) -> set[str]:
        """Return the images that engines should keep, given a manager's records by reference."""
        removed = {reference for reference, record in records.items() if record.removed}
        return self.services.keys() | ((records.keys() | self.projects.keys()) - removed)


def pushers(previous: ImageRecord | None, project: str) -> list[str]:
    """Return a record's ``projects`` after a push by a project, or by hand if that is empty."""
    if not project:
        return []
    if previous is None or previous.removed:
        return [project]
    return sorted({*previous.projects, project}) if previous.projects else []


def left_over(
    view: View, records: Iterable[ImageRecord], project: str, now: int
) -> list[ImageRecord]:
    """Return the images that a project's deployments have pushed, and that nothing needs.

    Another project that is being deployed may have pushed one of them for its next release.
    """
    needed = Needs.of(view).references()
    unneeded = []
    for record in records:
        if project not in record.projects or record.reference in needed:
            continue
        others = (releases.read(view, other) for other in record.projects if other != project)
        if not any(releases.is_locked(other, now) for other in others):
            unneeded.append(record)
    return unneeded
