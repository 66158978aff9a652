"""The Scheduler API's watch: a full snapshot, then all changes.

Each watcher has a position in the store's history rather than a queue. A watcher that falls behind,
or resumes from too old a version, restarts with a snapshot. It never misses a change silently.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any, Final, TypeVar

from manager.rpc.filters import bounded
from manager.rpc.requests import StoreClient
from manager.store import Change, Commit, View, Watch, holds_addresses
from swarm.errors import ExhaustedError, InvalidArgumentError, StaleError
from swarm.model import Network, Node, Service, Task
from swarm.scheduler.model import (
    Allocation,
    Event,
    EventKind,
    Refusal,
    WatchChange,
    WatchKind,
    WatchUpdate,
)

MAX_WATCHES: Final = 256
MAX_ITEMS: Final = 250
"""Maximum number of objects per watch message."""

MAX_REFUSALS: Final = 1024
"""Number of recent refused placements kept for watchers. They are not replicated."""

VERSION_DELAY: Final = 0.1
"""Seconds before a watcher is sent the new store version after changes that it filters out."""

CHECK_SECONDS: Final = 3.0
"""Idle time after which a watch checks that the managers still have a quorum, in seconds."""

_KINDS: Final = {
    Task: WatchKind.TASKS,
    Node: WatchKind.NODES,
    Service: WatchKind.SERVICES,
    Network: WatchKind.NETWORKS,
}

T = TypeVar("T")


class RecentRefusals:
    """A ring buffer of recently refused placements, stored as events for watchers."""

    def __init__(self) -> None:
        self._events: deque[Event] = deque(maxlen=MAX_REFUSALS)
        self._listeners: set[asyncio.Event] = set()
        self.end = 0
        """The position after the newest event, which equals the number of events ever added."""

    def add(self, refusal: Refusal) -> None:
        self._events.append(
            Event(
                kind=EventKind.PLACEMENT_REFUSED,
                time=time.time_ns(),
                node_id=refusal.node_id,
                service_id=refusal.service_id,
                state=refusal.reason.name.lower(),
                reason=refusal.message,
                refusal=refusal,
            )
        )
        self.end += 1
        for listener in self._listeners:
            listener.set()

    def since(self, position: int) -> tuple[Event, ...]:
        """Return the buffered events at or after ``position``."""
        count = min(self.end - position, len(self._events))
        return tuple(self._events)[len(self._events) - count :]

    @contextmanager
    def waking(self, listener: asyncio.Event) -> Iterator[None]:
        """Set ``listener`` on every new event for the duration of the context."""
        self._listeners.add(listener)
        try:
            yield
        finally:
            self._listeners.discard(listener)


@dataclass(frozen=True, slots=True, kw_only=True)
class WatchFilter:
    """The object kinds and services that a watcher subscribes to.

    An empty ``services`` matches all services.
    """

    kinds: frozenset[WatchKind]
    services: frozenset[str]

    @classmethod
    def from_untrusted(cls, request: Any) -> WatchFilter:
        """Read the filter of a watch request."""
        try:
            kinds = frozenset(map(WatchKind, bounded(request.kinds)))
        except ValueError as error:
            raise InvalidArgumentError(f"unknown kind to watch: {error}") from error
        return cls(
            kinds=kinds or frozenset(WatchKind), services=frozenset(bounded(request.service_ids))
        )

    def with_names_resolved(self, view: View) -> WatchFilter:
        """Return a filter that also has the IDs of the services that this one lists by name."""
        named = view.services.named(self.services)
        return replace(self, services=self.services | {service.id for service in named})

    def matches(self, item: object) -> bool:
        """Return whether an object passes this filter."""
        if _KINDS.get(type(item)) not in self.kinds:
            return False
        return not isinstance(item, Task) or self.matches_service(item.service_id)

    def matches_service(self, service_id: str) -> bool:
        return not self.services or service_id in self.services


class Watches:
    """Serves all watches of this manager."""

    def __init__(self, client: StoreClient) -> None:
        self.refusals = RecentRefusals()
        self._client = client
        self._store = client.store
        self._open = 0

    async def watch(self, wanted: WatchFilter, since: int) -> AsyncGenerator[WatchUpdate]:
        """Yield a snapshot or the changes after version ``since``, then all further changes."""
        if self._open >= MAX_WATCHES:
            raise ExhaustedError(f"too many open watches (limit: {MAX_WATCHES}); close one first")
        self._open += 1
        try:
            await self._client.read_barrier()
            wanted = wanted.with_names_resolved(self._store.view)
            refusals = self.refusals.end
            wake = asyncio.Event()
            while True:
                watch = self._resume(since)
                if watch is None:
                    since = self._store.index
                    watch = self._store.watch()
                    for update in snapshot(self._store.view, wanted, since):
                        yield update
                with watch.waking(wake), self.refusals.waking(wake):
                    try:
                        while True:
                            wake.clear()
                            while (commit := watch.next_nowait()) is not None:
                                for update in updates(commit, self._store.view, wanted):
                                    yield update
                                    since = update.version or since
                            events = self.refusals.since(refusals)
                            refusals = self.refusals.end
                            if WatchKind.EVENTS in wanted.kinds:
                                for part in _parts(events):
                                    yield WatchUpdate(events=part)
                            behind = since < self._store.index
                            if await _wait(wake, VERSION_DELAY if behind else CHECK_SECONDS):
                                continue
                            if behind:
                                since = self._store.index
                                yield WatchUpdate(version=since)
                            else:
                                await self._client.read_barrier()
                    except StaleError:
                        since = 0  # The watcher fell behind, or a snapshot replaced the state.
                        await self._client.read_barrier()  # That snapshot may be an old one.
        finally:
            self._open -= 1

    def _resume(self, since: int) -> Watch | None:
        """Return a store watch that resumes after ``since``, or None if a snapshot is needed."""
        if 0 < since <= self._store.index:
            try:
                return self._store.watch(since=since)
            except StaleError:
                return None
        return None


async def _wait(event: asyncio.Event, seconds: float) -> bool:
    """Wait for an event; return False after a timeout."""
    try:
        async with asyncio.timeout(seconds):
            return await event.wait()
    except TimeoutError:
        return event.is_set()


def snapshot(view: View, wanted: WatchFilter, version: int) -> list[WatchUpdate]:
    """Return the complete filtered state as watch updates.

    The first update resets the watcher, and the last one carries the version.
    """
    items: list[WatchChange] = []
    for table in (view.networks, view.nodes, view.services, view.tasks):
        items.extend(WatchChange(item=item) for item in table.all() if wanted.matches(item))
    messages = [WatchUpdate(changes=part) for part in _parts(items)]
    if WatchKind.ALLOCATIONS in wanted.kinds:
        usage = []
        for network in view.networks.all():
            usage += _usage(view, network.id)
        messages += [WatchUpdate(allocations=part) for part in _parts(usage)]
    messages = messages or [WatchUpdate()]
    messages[0] = replace(messages[0], reset=True)
    messages[-1] = replace(messages[-1], version=version)
    return messages


def updates(commit: Commit, view: View, wanted: WatchFilter) -> list[WatchUpdate]:
    """Return the watch updates for one commit. The last update carries the version."""
    changes = [
        # The item is never a cluster, because no filter matches clusters.
        WatchChange(item=change.item, removed=change.new is None)  # type: ignore[arg-type]
        for change in commit.changes
        if wanted.matches(change.item)
    ]
    messages = [WatchUpdate(changes=part) for part in _parts(changes)]
    if WatchKind.ALLOCATIONS in wanted.kinds:
        messages += [WatchUpdate(allocations=part) for part in _parts(_changed_usage(commit, view))]
    if WatchKind.EVENTS in wanted.kinds:
        events = []
        for change in commit.changes:
            for event in events_of(change):
                if event.service_id and not wanted.matches_service(event.service_id):
                    continue
                events.append(event)
        messages += [WatchUpdate(events=part) for part in _parts(events)]
    if messages:
        messages[-1] = replace(messages[-1], version=commit.index)
    return messages


def _usage(view: View, network_id: str) -> list[Allocation]:
    """Return how many addresses of a network's subnets are in use."""
    return [
        Allocation(network_id=network_id, subnet=str(pool.subnet), size=pool.size, used=pool.used)
        for pool in view.pools(network_id)
    ]


def _changed_usage(commit: Commit, view: View) -> list[Allocation]:
    """Return the address usage of each network whose allocations a commit changed."""
    networks: dict[str, None] = {}
    allocations = []
    for change in commit.changes:
        old = _addresses(change.old)
        new = _addresses(change.new)
        if old != new:
            networks.update(dict.fromkeys((*old, *new)))
        if isinstance(change.old, Network) and change.new is None and change.old.ipam is not None:
            allocations += [
                Allocation(network_id=change.old.id, subnet=config.subnet, removed=True)
                for config in change.old.ipam.configs
                if config.subnet
            ]
    for network_id in networks:
        allocations += _usage(view, network_id)
    return allocations


def _addresses(item: object) -> dict[str, object]:
    """Return the addresses that an object occupies, by network ID."""
    match item:
        case Task() if holds_addresses(item):
            return {attachment.network.id: attachment.addresses for attachment in item.networks}
        case Node():
            return {attachment.network.id: attachment.addresses for attachment in item.attachments}
        case Service(endpoint=endpoint) if endpoint is not None:
            return {vip.network_id: endpoint.virtual_ips for vip in endpoint.virtual_ips}
        case Network():
            return {item.id: ()}
    return {}


def events_of(change: Change) -> Iterator[Event]:
    """Yield the node and task lifecycle events for a change in the store."""
    old, new = change.old, change.new
    if isinstance(change.item, Node):
        event = Event(
            kind=EventKind.NODE_STATE,
            time=change.item.meta.updated_at or 0,
            node_id=change.item.id,
            state="removed",
        )
        if not isinstance(new, Node):
            yield event
            return
        before = old if isinstance(old, Node) else None
        if before is None or before.status.state is not new.status.state:
            state = new.status.state.name.lower()
            yield replace(event, state=state, reason=new.status.message)
        if before is not None and before.spec.availability is not new.spec.availability:
            state = new.spec.availability.name.lower()
            yield replace(event, kind=EventKind.NODE_AVAILABILITY, state=state)
    elif isinstance(new, Task) and isinstance(old, Task):
        event = Event(
            kind=EventKind.TASK_STATE,
            time=new.meta.updated_at or 0,
            node_id=new.node_id,
            service_id=new.service_id,
            task_id=new.id,
        )
        if old.status.state is not new.status.state:
            state = new.status.state.name.lower()
            reason = new.status.err or new.status.message
            yield replace(event, state=state, reason=reason)
        if old.desired_state is not new.desired_state:
            state = new.desired_state.name.lower()
            yield replace(event, kind=EventKind.TASK_DESIRED_STATE, state=state)


def _parts(items: Sequence[T]) -> Iterator[tuple[T, ...]]:
    for start in range(0, len(items), MAX_ITEMS):
        yield tuple(items[start : start + MAX_ITEMS])
