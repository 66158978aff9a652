"""The rules for sticky services: a slot stays with its data, which has one writer."""

from __future__ import annotations

from support.managers.scheduling.services import SHARED_VOLUME
from swarm.contract import STICKY_LABEL
from swarm.model import Cluster, Service, Task, TaskState
from swarm.specs import container_of
from swarm.util.durations import SECOND

RUNNING = TaskState.RUNNING
NOTICE = 2 * SECOND
"""How long the scheduler may take to store a home: a round, or a retry after a lost answer."""


def is_labelled_sticky(service):
    return service.spec.annotations.labels.get(STICKY_LABEL) == "true"


def is_sticky(service):
    spec = service.spec
    if STICKY_LABEL in spec.annotations.labels:
        return is_labelled_sticky(service)
    written = {mount.source for mount in container_of(spec.task).mounts if not mount.read_only}
    volumes = {name for name in written - {SHARED_VOLUME} if not name.startswith("/")}
    is_lasting = any("{{" not in name for name in volumes)
    return bool(spec.replicated or spec.replicated_job) and is_lasting


def host_of(node_id):
    """A host keeps its disk when it joins again, as ``n1+7``."""
    return node_id.partition("+")[0]


def _slot_of(task):
    return task.service_annotations.name, task.slot


def _may_run(task):
    return task is not None and bool(task.node_id) and task.desired_state is RUNNING


class DataRules:
    """Knows where the data is from what hosts have run and reported, and users have released.

    Attributes:
        hosts: by service name and slot.
    """

    def __init__(self, world, checker):
        self._world = world
        self._checker = checker
        self.hosts = {}
        self._since = {}
        self._volumes = set()
        self._sticky = set()
        self._labelled = set()
        self._protected = set()
        """Tasks that were told to run while their service was labelled as sticky."""
        self._before_release = set()

    def released(self, view, service, number, node_id):
        """Note a release, before the commit that may also contain earlier assignments."""
        tasks, slot = (
            view.tasks.by_slot(service.id, number),
            (service.spec.annotations.name, number),
        )
        self._before_release.update(task.id for task in tasks if task.node_id)
        self.hosts.pop(slot, None)
        if node_id:  # the user has copied the data
            self._volumes.add((slot, host_of(node_id)))
            self._settle(slot, node_id)

    def is_released(self, task):
        return task.id in self._before_release

    def advised(self, task, node_id):
        self._checker.counts["homes rejoined"] += 1
        slot, host = _slot_of(task), host_of(node_id)
        has_data = (slot, host) in self._volumes and self.hosts.get(slot, host) == host
        self._checker.require(has_data, "our advice loses the data", slot, node_id)

    def started(self, container):
        """Check a command that a host really starts."""
        task = container.task
        volume = _slot_of(task), host_of(task.node_id)
        self._volumes.add(volume)
        if task.id not in self._protected or not self._world.revision_of(task.spec).volume:
            return
        self._checker.counts["sticky writers"] += 1
        writers = [
            other.task.id
            for other in self._world.agents.containers.values()
            if other.runs and (_slot_of(other.task), host_of(other.task.node_id)) == volume
        ]
        self._checker.require(writers == [task.id], "a volume has two writers", writers)

    def check(self, old, new):
        if isinstance(new or old, Service):
            self._service_changed(new or old, is_removed=new is None)
        elif isinstance(new, Cluster):
            for home in new.slot_homes:
                has_data = ((home.service, home.slot), host_of(home.node_id)) in self._volumes
                self._checker.require(has_data or not home.node_id, "a home has no data", home)
        elif isinstance(new, Task) and new.service_id in self._sticky:
            self._task_changed(old, new)

    def _service_changed(self, service, *, is_removed):
        self._labelled.discard(service.id)
        if is_labelled_sticky(service):
            self._labelled.add(service.id)
        if is_removed or not is_sticky(service):
            self._sticky.discard(service.id)
            for slot in [slot for slot in self.hosts if slot[0] == service.spec.annotations.name]:
                if not is_removed or self._world.now() - self._since[slot] < NOTICE:
                    del self.hosts[slot]
        elif service.id not in self._sticky:
            self._sticky.add(service.id)
            for task in self._world.store.view.tasks.by_service(service.id):
                self._observe(task)

    def _task_changed(self, old, task):
        if _may_run(task) and not _may_run(old):
            if task.service_id in self._labelled:
                self._protected.add(task.id)
            self._checker.counts["sticky tasks"] += 1
            host = self.hosts.get(_slot_of(task))
            is_home = host in {None, host_of(task.node_id)} or task.id in self._before_release
            self._checker.require(is_home, "a slot leaves its data", host, task.id, task.node_id)
        self._observe(task)

    def _observe(self, task):
        """A slot that runs on several nodes has no one place that must be its home."""
        if not (_may_run(task) and task.status.state is RUNNING) or task.id in self._before_release:
            return
        if task.service_id not in self._labelled and not container_of(task.spec).mounts:
            return
        tasks = self._world.store.view.tasks.by_slot(task.service_id, task.slot)
        places = {other.node_id for other in tasks if _may_run(other)}
        if places == {task.node_id} and _slot_of(task) not in self.hosts:
            self._settle(_slot_of(task), task.node_id)

    def _settle(self, slot, node_id):
        self.hosts[slot], self._since[slot] = host_of(node_id), self._world.now()
