"""Tracks the assignments that a node has been sent, and builds its next message.

This module does no I/O. Times are monotonic nanoseconds.

A node receives its node object, with the load-balancer addresses, on the session stream, and its
tasks on the assignments stream. Docker engines depend on the order of these messages:

- A task must arrive some time after the load-balancer address on its network. The engine configures
  addresses in the background, and rejects a task at once if the address is missing.
- The secrets and configs of a task must arrive before it.
- The removal of the last task on a network must arrive before the node without that address.

Messages are numbered without gaps. An engine that finds a gap reopens the stream in a loop.

Source: SwarmKit ``manager/dispatcher/assignments.go``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Final

from manager.cluster.runtime_spec import FileReference, files_of
from manager.cluster.services import is_monitored, is_updating
from swarm.model import (
    Annotations,
    Config,
    Meta,
    Node,
    Secret,
    Service,
    Task,
    TaskState,
    TaskStatus,
)
from swarm.settings import addressing, balancing
from swarm.settings.shared_mounts import SHARED_MOUNTS_LABEL
from swarm.util.durations import MILLISECOND

ADDRESS_DELAY: Final = 150 * MILLISECOND
"""Delay between sending a load-balancer address and the tasks that need it, in nanoseconds.

Docker engines need this time to configure the address, and 150 ms has always been enough.
"""

_LIVE_KEYS: Final = (*balancing.KEYS, addressing.FALLBACK, SHARED_MOUNTS_LABEL)

BATCH_INTERVAL: Final = 10 * MILLISECOND
"""Minimum interval between two incremental assignment messages, in nanoseconds."""

BATCH_SIZE: Final = 100
"""Maximum number of changes in one message. A full batch is sent without delay."""

MAX_REMOVAL_WAIT: Final = 500 * MILLISECOND
"""Longest time that a node update is held back for task removals, in nanoseconds."""

_NO_STATUS: Final = TaskStatus()
_NO_META: Final = Meta()


@dataclass(frozen=True, slots=True, kw_only=True)
class Assignments:
    """One message of the assignments stream.

    Attributes:
        complete: the message lists all of the node's tasks, not just the changes.
        applies_to: the sequence number of the previous message, or empty for the first.
        results_in: the sequence number of this message.
    """

    complete: bool
    applies_to: str
    results_in: str
    updates: tuple[Task, ...] = ()
    removals: tuple[str, ...] = ()
    files: tuple[Secret | Config, ...] = ()
    """Secrets and configs that the node newly needs. They are sent before ``updates``."""
    released: tuple[FileReference, ...] = ()
    """Secrets and configs that the node no longer needs. They are sent after ``removals``."""


def load_balancers(node: Node) -> dict[str, str]:
    """Return a node's load-balancer address on each network, by network id."""
    addresses = {}
    for attachment in node.attachments:
        if attachment.addresses:
            addresses[attachment.network.id] = attachment.addresses[0]
    return addresses


def is_assigned(task: Task | None, node_id: str) -> bool:
    """Return whether a task is to be sent to a node."""
    return task is not None and task.node_id == node_id and task.status.state >= TaskState.ASSIGNED


def live_labels(service: Annotations) -> dict[str, str]:
    """Return the service labels whose changes also apply to tasks that are already running."""
    return {key: service.labels[key] for key in _LIVE_KEYS if key in service.labels}


def affects_assignments(old: Service, new: Service) -> bool:
    """Return whether a change to a service changes what the nodes are told about its tasks."""
    if is_updating(old) != is_updating(new):
        return True
    if is_updating(new) and old.spec_version != new.spec_version:
        return True
    return live_labels(old.spec.annotations) != live_labels(new.spec.annotations)


class AssignmentFeed:
    """Orders and batches the messages on one node's session and assignments streams.

    Args:
        node_id: the node.
        file_of: returns a secret or config; None if it was deleted.
        service_of: returns a service by its id, likewise.
        address_delay: the time between an address and the tasks that need it.
    """

    def __init__(
        self,
        node_id: str,
        file_of: Callable[[FileReference], Secret | Config | None],
        *,
        service_of: Callable[[str], Service | None],
        address_delay: int = ADDRESS_DELAY,
    ) -> None:
        self._node_id = node_id
        self._file_of = file_of
        self._service_of = service_of
        self._address_delay = address_delay
        self._addresses: dict[str, tuple[str, int]] = {}  # network -> (address, when it was sent)
        self._sequence = 0  # 0: the stream has had no message yet
        self._sent: dict[str, Task] = {}
        self._files: set[FileReference] = set()  # secrets and configs that the node has received
        self._changed: dict[str, None] = {}  # ids of changed tasks, in order
        self._next_batch = 0
        self._removal_deadline: int | None = None

    # Session stream

    def node_sent(self, node: Node, now: int) -> None:
        """Record that the node object was sent."""
        sent = {}
        for network, address in load_balancers(node).items():
            old_address, sent_at = self._addresses.get(network, (None, now))
            if address != old_address:
                sent_at = now
            sent[network] = (address, sent_at)
        self._addresses = sent
        self._removal_deadline = None

    def delay_node_until(self, node: Node, now: int) -> int | None:
        """Return the time until which to hold back a node update, or None to send it now.

        An update that removes a load-balancer address waits for the removal of the tasks that use
        the address.
        """
        lost = self._addresses.keys() - load_balancers(node).keys()
        if not lost or not self._has_task_on(lost):
            self._removal_deadline = None
            return None
        if self._removal_deadline is None:
            self._removal_deadline = now + MAX_REMOVAL_WAIT
        return None if now >= self._removal_deadline else self._removal_deadline

    def _has_task_on(self, network_ids: set[str]) -> bool:
        for task in self._sent.values():
            if any(attachment.network.id in network_ids for attachment in task.networks):
                return True
        return False

    # Assignments stream

    @property
    def started(self) -> bool:
        """Whether the first message of the assignments stream has been sent."""
        return self._sequence > 0

    def restart(self) -> None:
        """Start again with a complete message, because the node opened a new stream."""
        self._sequence = 0
        self._sent = {}
        self._files = set()
        self._changed = {}

    def task_changed(self, task_id: str) -> None:
        """Record that a task was created, changed or deleted."""
        self._changed[task_id] = None

    def sent_tasks(self) -> tuple[str, ...]:
        """Return the IDs of the tasks that have been sent to the node."""
        return tuple(self._sent)

    def complete(
        self, tasks: Iterable[Task], addresses: Mapping[str, str], now: int
    ) -> Assignments | int:
        """Return the message that lists all tasks, or the time at which to try again."""
        assigned = [task for task in tasks if is_assigned(task, self._node_id)]
        ready = max((self._ready_at(task, addresses, now) for task in assigned), default=now)
        if ready > now:
            return ready
        self._changed = {}
        return self._message(map(self._as_sent, assigned), ())

    def incremental(
        self, task_of: Callable[[str], Task | None], addresses: Mapping[str, str], now: int
    ) -> Assignments | int | None:
        """Return the next batch of changes, the time at which to try again, or None if idle."""
        if not self._changed:
            return None
        if len(self._changed) < BATCH_SIZE and now < self._next_batch:
            return self._next_batch
        updates: list[Task] = []
        removals: list[str] = []
        delayed: dict[str, int] = {}  # task -> when it can be sent
        for task_id in self._changed:
            task = task_of(task_id)
            if task is not None:
                task = self._as_sent(task)
            if len(updates) + len(removals) == BATCH_SIZE:
                delayed[task_id] = now
            elif task is None or not is_assigned(task, self._node_id):
                if task_id in self._sent:
                    removals.append(task_id)
            elif task_id not in self._sent or _differs(self._sent[task_id], task):
                ready = self._ready_at(task, addresses, now)
                if ready > now:
                    delayed[task_id] = ready
                else:
                    updates.append(task)
        self._changed = dict.fromkeys(delayed)
        if not updates and not removals:
            return min(delayed.values(), default=None)
        self._next_batch = now + BATCH_INTERVAL
        return self._message(updates, removals)

    def _as_sent(self, task: Task) -> Task:
        """Return a task with what its node must know about the service now."""
        if is_monitored(self._service_of(task.service_id), task):
            task = replace(task, is_monitored=True)
        return self._relabelled(task)

    def _relabelled(self, task: Task) -> Task:
        """Return a task with its service's current :func:`live_labels`.

        A stored task keeps the labels it was created with, so that a label change takes one write
        for any number of tasks. The tasks of a removed service keep the labels that were last sent.
        """
        own = task.service_annotations
        service = self._service_of(task.service_id)
        last = self._sent.get(task.id, task).service_annotations
        current = live_labels(last if service is None else service.spec.annotations)
        if current == live_labels(own):
            return task
        others = {key: value for key, value in own.labels.items() if key not in _LIVE_KEYS}
        return replace(task, service_annotations=replace(own, labels=others | current))

    def _ready_at(self, task: Task, addresses: Mapping[str, str], now: int) -> int:
        """Return the earliest time to send a task, which must follow its load-balancer addresses.

        A task that has already started needs no address any more.
        """
        if task.status.state >= TaskState.STARTING or task.id in self._sent:
            return now
        ready = now
        for attachment in task.networks:
            address = addresses.get(attachment.network.id)
            if address is None:
                continue
            sent, sent_at = self._addresses.get(attachment.network.id, ("", 0))
            if sent != address:
                # The node object must be sent first. Check again after that.
                return now + self._address_delay + BATCH_INTERVAL
            ready = max(ready, sent_at + self._address_delay)
        return ready

    def _message(self, updates: Iterable[Task], removals: Iterable[str]) -> Assignments:
        updates = tuple(updates)
        removals = tuple(removals)
        sent = {task_id: task for task_id, task in self._sent.items() if task_id not in removals}
        sent.update((task.id, task) for task in updates)
        needed: set[FileReference] = set()
        for task in sent.values():
            if task.status.state <= TaskState.RUNNING:
                needed.update(files_of(task.spec))
        new_files = [self._file_of(reference) for reference in sorted(needed - self._files)]
        # Compare by ID, because tasks may refer to the same file by different names.
        needed_ids = {(reference.kind, reference.id) for reference in needed}
        unused = sorted(self._files - needed)
        released = [file for file in unused if (file.kind, file.id) not in needed_ids]
        message = Assignments(
            complete=not self._sequence,
            applies_to=str(self._sequence or ""),
            results_in=str(self._sequence + 1),
            updates=updates,
            removals=removals,
            files=tuple(file for file in new_files if file is not None),
            released=tuple(released),
        )
        self._sequence += 1
        self._sent = sent
        self._files = needed
        return message


def _differs(old: Task, new: Task) -> bool:
    """Return whether two versions of a task differ in more than status and metadata."""
    if old is new:
        return False
    old = replace(old, status=_NO_STATUS, meta=_NO_META)
    new = replace(new, status=_NO_STATUS, meta=_NO_META)
    return old != new
