"""The rule for sticky services: a slot gets no task away from its data."""

from __future__ import annotations

from swarm.contract import STICKY_LABEL
from swarm.model import Service, Task, TaskState


def is_sticky(service):
    return service.spec.annotations.labels.get(STICKY_LABEL) == "true"


class DataRules:
    """Knows where the data is from the tasks that were sent to nodes, and from what users have released.

    Attributes:
        nodes: by service and slot.
    """

    def __init__(self, world, checker):
        self._world = world
        self._checker = checker
        self.nodes = {}
        self._sticky = set()
        self._before_release = set()

    def released(self, view, name, slot, node_id):
        """Note a release, before the commit that may also contain earlier assignments."""
        self._before_release.update(it.id for it in view.tasks.by_slot(name, slot) if it.node_id)
        self.nodes.pop((name, slot), None)
        if node_id:
            self.nodes[name, slot] = node_id

    def check(self, old, new):
        if isinstance(new, Service) and not is_sticky(new):
            self._sticky.discard(new.id)
            self.nodes = {slot: node for slot, node in self.nodes.items() if slot[0] != new.id}
        elif isinstance(new, Service) and new.id not in self._sticky:
            self._sticky.add(new.id)
            self._adopt(new)
        elif isinstance(new, Task) and new.node_id and not (old and old.node_id):
            self._assigned(new)

    def _assigned(self, task):
        if task.service_id in self._sticky and task.id not in self._before_release:
            self._checker.counts["sticky tasks"] += 1
            home = self.nodes.setdefault((task.service_id, task.slot), task.node_id)
            self._checker.require(home == task.node_id, "a slot leaves its data", home, task)

    def _adopt(self, service):
        """A slot with tasks on several nodes has no one place that must be its home."""
        tasks = self._world.store.view.tasks
        for slot in {task.slot for task in tasks.by_service(service.id)}:
            own = tasks.by_slot(service.id, slot)
            if any(task.id in self._before_release for task in own):
                continue
            places = {task.node_id for task in own}
            if len(places) == 1 and any(
                it.node_id and it.desired_state is TaskState.RUNNING for it in own
            ):
                self.nodes[service.id, slot] = places.pop()
