"""Streams changes to nodes, services, networks, secrets and configs for ``docker events``.

Source: moby ``daemon/events.go``.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Iterator
from itertools import chain
from typing import Final

from manager.releases.records import is_record
from manager.rpc.access import Caller
from manager.rpc.requests import StoreClient
from manager.store import Commit, StoreObject
from swarm.api.overswarm.v1 import events_pb2 as pb
from swarm.contract import PREDEFINED_LABEL
from swarm.errors import StaleError
from swarm.model import Config, Network, Node, Secret, Service
from swarm.specs import container_of

MAX_PAST: Final = 1000
"""Maximum number of past events in one response.

They come from the store's commit history, which has its own limits.
"""

PROGRESS_SECONDS: Final = 0.05
"""Pause after a resumable stream has got the current index without an event, in seconds.

An index that lags behind the latest snapshot would look like a gap after the manager's restart.
"""


class Events:
    """Streams events about the cluster's objects (``overswarm.v1.Events``)."""

    def __init__(self, client: StoreClient) -> None:
        self._store = client.store

    async def WatchEvents(
        self, request: pb.WatchEventsRequest, caller: Caller
    ) -> AsyncGenerator[pb.WatchEventsResponse]:
        watch = self._store.history() if request.HasField("since_ns") else self._store.watch()
        past: deque[pb.ObjectEvent] = deque(maxlen=MAX_PAST + 1)
        while (commit := watch.next_nowait()) is not None:
            if commit.time >= request.since_ns:
                past.extend(events_of(commit))
        resumed = request.resume_index
        has_gap = resumed > 0 and (len(past) > MAX_PAST or not self._remembers(resumed))
        index = self._store.index
        yield pb.WatchEventsResponse(events=list(past)[-MAX_PAST:], index=index, has_gap=has_gap)
        is_resumable = request.HasField("resume_index")
        async for first in watch:
            for latest in chain([first], iter(watch.next_nowait, None)):
                if events := list(events_of(latest)):
                    index = latest.index
                    yield pb.WatchEventsResponse(events=events, index=index)
            if is_resumable and index < latest.index:
                index = latest.index
                yield pb.WatchEventsResponse(index=index)
                await asyncio.sleep(PROGRESS_SECONDS)

    def _remembers(self, index: int) -> bool:
        """Return whether the history has every commit after ``index``."""
        try:
            self._store.watch(since=index)
        except StaleError:
            return False
        return True


def events_of(commit: Commit) -> Iterator[pb.ObjectEvent]:
    """Yield the events of a commit."""
    for change in commit.changes:
        item = change.item
        if not isinstance(item, Node | Service | Network | Secret | Config):
            continue
        old = _visible(change.old)
        new = _visible(change.new)
        if old is None and new is None:
            continue
        name = item.spec.annotations.name
        if isinstance(item, Node) and item.description and not name:
            name = item.description.hostname
        changes: dict[str, str] = {}
        if old is None:
            action = "create"
        elif new is None:
            action = "remove"
        else:
            action = "update"
            changes = _changes(_watched(old), _watched(new))
        # Docker's managers change a service's spec first, and the state of its update afterwards.
        state = {}
        for key in list(changes):
            if key.startswith("updatestate"):
                state[key] = changes.pop(key)
        attribute_sets = [part for part in (changes, state) if part]
        for attributes in attribute_sets or [{}]:
            yield pb.ObjectEvent(
                type=type(item).__name__.lower(),
                action=action,
                id=item.id,
                attributes={"name": name, **attributes},
                time_ns=commit.time,
            )


def _changes(old: dict[str, str], new: dict[str, str]) -> dict[str, str]:
    changed = [key for key, value in new.items() if old.get(key) != value]
    new_values = {f"{key}.new": new[key] for key in changed}
    old_values = {f"{key}.old": old[key] for key in changed if key in old}
    return new_values | old_values


def _visible(item: StoreObject | None) -> StoreObject | None:
    """Return ``item``, or None if it is hidden from clients.

    That applies to the records of releases, and to networks that are predefined or being deleted.
    """
    if item is not None and is_record(item.id):
        return None
    if isinstance(item, Network) and (
        item.pending_delete or PREDEFINED_LABEL in item.spec.annotations.labels
    ):
        return None
    return item


def _watched(item: StoreObject) -> dict[str, str]:
    """Return the attributes of an object whose changes are reported in update events."""
    values = {}
    if isinstance(item, Node):
        values["availability"] = item.spec.availability.name.lower()
        values["role"] = item.role.name.lower()
        values["state"] = item.status.state.name.lower()
    elif isinstance(item, Service):
        if item.spec.task.container is not None:
            values["image"] = container_of(item.spec.task).image
        if item.spec.replicated is not None:
            values["replicas"] = str(item.spec.replicated.replicas)
        if item.update_status is not None:
            values["updatestate"] = item.update_status.state.name.lower()
    return values
