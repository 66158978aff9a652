"""The rules for configs whose content changes."""

from __future__ import annotations

from manager.cluster.runtime_spec import files_of
from swarm.model import Config, TaskState


class FileRules:
    """The content of an id never changes, and a version exists exactly as long as needed."""

    def __init__(self, world, checker):
        self._world = world
        self._checker = checker

    def check(self, old, new):
        require = self._checker.require
        if isinstance(old, Config) and new is not None:
            require(old.spec.data == new.spec.data, "a running task sees new content", old.id)
        elif isinstance(old, Config):
            self._checker.counts["versions deleted"] += 1
            require(old.id not in self._needed(), "content is deleted while it is needed", old.id)

    def changed(self, view, name):
        """Check the transaction that has changed a config."""
        self._checker.counts["configs changed"] += 1
        for service in view.services:
            ids = {file.id for file in files_of(service.spec.task) if file.name == name}
            is_current = ids <= {view.configs.find(name).id}
            self._checker.require(is_current, "a service keeps the old content", service.id)

    def check_converged(self):
        view, needed = self._world.store.view, self._needed()
        left = [config.id for config in view.configs if config.retired and config.id not in needed]
        self._checker.require(not left, "old content is never deleted", left)
        missing = [file_id for file_id in needed if file_id not in view.configs]
        self._checker.require(not missing, "a task or a rollback lacks its content", missing)

    def _needed(self):
        view = self._world.store.view
        specs = [task.spec for task in view.tasks if task.status.state <= TaskState.RUNNING]
        for service in view.services:
            specs += [spec.task for spec in (service.spec, service.previous_spec) if spec]
        return {file.id for spec in specs for file in files_of(spec)}
