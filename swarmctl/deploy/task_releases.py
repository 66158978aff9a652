"""Finds the release that introduced a task's spec."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from swarm.api.docker.swarmkit.objects_pb2 import Network, Task
from swarm.api.docker.swarmkit.specs_pb2 import ServiceSpec, TaskSpec
from swarm.api.overswarm.v1.releases_pb2 import RELEASE_OUTCOME_ADOPTED, Release, ReleaseContent
from swarmctl.deploy.changes import changed_settings
from swarmctl.deploy.model import ClusterState


class TaskReleases:
    """A project's releases with their specs, the oldest first. ``networks`` are by name."""

    def __init__(
        self, history: Sequence[tuple[Release, ReleaseContent]], networks: Mapping[str, Network]
    ) -> None:
        self._cluster = ClusterState(id="", node_id="", nodes={}, networks=networks)
        self._history = [
            (release, {item.spec.annotations.name: item.spec.task for item in content.services})
            for release, content in history
        ]
        self._compared: dict[tuple[bytes, bytes], bool] = {}

    def number_of(self, task: Task) -> int | None:
        """Return the first of the consecutive releases that last had a task's spec at its creation.

        The result is None if no release has that spec, or if an expired one may have had it first.
        """
        created_at = task.meta.created_at.ToNanoseconds()
        first = None
        for release, templates in reversed(self._history):
            if release.time > created_at and release.outcome != RELEASE_OUTCOME_ADOPTED:
                continue
            if first is not None and release.number != first - 1:
                return None
            template = templates.get(task.service_annotations.name)
            if template is not None and self._is_same(template, task.spec):
                first = release.number
            elif first is not None:
                return first
        return first if first == 1 else None

    def _is_same(self, released: TaskSpec, actual: TaskSpec) -> bool:
        """Compare two templates, except for the placement, which changes under running tasks."""
        key = (released.SerializeToString(), actual.SerializeToString())
        if key not in self._compared:
            specs = ServiceSpec(task=released), ServiceSpec(task=actual)
            self._compared[key] = changed_settings(*specs, self._cluster) in ([], ["placement"])
        return self._compared[key]
