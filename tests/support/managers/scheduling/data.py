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

    def released(self, name, slot, node_id):
        self.nodes.pop((name, slot), None)
        if node_id:
            self.nodes[name, slot] = node_id

    def check(self, old, new):
        view = self._world.store.view
        if isinstance(new, Service) and not is_sticky(new):
            self.nodes = {slot: node for slot, node in self.nodes.items() if slot[0] != new.id}
        elif isinstance(new, Service) and old is not None and not is_sticky(old):
            self._adopt(new)
        elif isinstance(new, Task) and new.node_id and not (old and old.node_id):
            service = view.services.get(new.service_id)
            if service is not None and is_sticky(service):
                self._checker.counts["sticky tasks"] += 1
                home = self.nodes.setdefault((service.id, new.slot), new.node_id)
                self._checker.require(home == new.node_id, "a slot leaves its data", home, new)

    def _adopt(self, service):
        """A slot with tasks on several nodes has no one place that must be its home."""
        tasks = self._world.store.view.tasks
        for slot in {task.slot for task in tasks.by_service(service.id)}:
            own = tasks.by_slot(service.id, slot)
            places = {task.node_id for task in own}
            if len(places) == 1 and any(task.desired_state is TaskState.RUNNING for task in own):
                self.released(service.id, slot, places.pop())
