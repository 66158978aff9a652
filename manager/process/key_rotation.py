"""Rotates the network keys periodically, and early if they are exposed or exhausted.

The default period is twelve hours. Keys are exposed when a node that has them is removed.

The cluster object does not store the time of the last rotation. Every manager therefore records it
in a file, so that neither a restart nor a leader change postpones the next rotation.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable
from pathlib import Path
from typing import Final

import structlog

from manager.cluster.changes import ChangeFeed
from manager.cluster.network_keys import (
    EXHAUSTED_KEY_PERIOD,
    GENERATION_PAUSE,
    has_exhausted_key,
    has_exposed_keys,
    rotate_network_keys,
)
from manager.process.leadership import transact_until_successful
from manager.store import Store
from swarm.model import Cluster, Node
from swarm.util.disk import on_disk
from swarm.util.durations import SECOND

MAX_FILE: Final = 4096
MAX_SLEEP: Final = 3600.0

log = structlog.get_logger(__name__)


class KeyAge:
    """Tracks the age of the current network keys. :meth:`load` and :meth:`save` wait for a disk."""

    def __init__(self, path: Path, wall: Callable[[], int]) -> None:
        self._path = path
        self._wall = wall
        self._lamport: int | None = None
        self._since = wall()
        self.is_saved = True

    def load(self) -> None:
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
            stored = json.loads(self._path.read_bytes()[:MAX_FILE])
            self._lamport, self._since = int(stored["lamport"]), int(stored["since"])

    def record(self, lamport: int, since: int | None = None) -> None:
        """Record the Lamport time of the network keys, and reset their age if it has changed.

        ``since`` is the latest time at which the keys could have come into use. It defaults to now.
        """
        now = self._wall()
        if lamport == self._lamport and self._since <= now:
            return
        self._lamport = lamport
        self._since = now if since is None else min(since, now)
        self.is_saved = False

    def save(self) -> None:
        self.is_saved = True
        temporary = self._path.with_suffix(".new")
        with contextlib.suppress(OSError):  # At worst, the next rotation is late.
            temporary.write_text(json.dumps({"lamport": self._lamport, "since": self._since}))
            temporary.replace(self._path)

    def seconds_left(self, period: float) -> float:
        """Return the seconds until the next key rotation, given one every ``period`` seconds."""
        return max(period - (self._wall() - self._since) / SECOND, 0.0)


async def record_key_age(store: Store, age: KeyAge) -> None:
    """Record the time of each network key change until cancelled. Runs on every manager."""
    changes = ChangeFeed(store, Cluster)
    while True:
        # The keys may have changed while this manager was down.
        missed = await changes.next() is None
        for cluster in store.view.clusters.all():
            since = cluster.meta.updated_at if missed else None
            age.record(cluster.encryption_key_lamport_clock, since)
        if not age.is_saved:
            await on_disk(age.save)


async def rotate_keys(store: Store, age: KeyAge, period: float) -> None:
    """Rotate the network keys every ``period`` seconds until cancelled. Runs on the leader.

    While a removed node has a key that is still accepted, the keys are rotated as fast as the nodes
    can follow. They are also rotated early, before a link in Docker's format reaches its packet
    limit.
    """
    changes = ChangeFeed(store, Cluster, Node)
    while True:
        cluster = store.view.clusters.only()
        lamport = cluster.encryption_key_lamport_clock
        age.record(lamport)
        exposed = has_exposed_keys(cluster)
        max_age = GENERATION_PAUSE.total_seconds() if exposed else period
        left = age.seconds_left(max_age)
        exhausted = has_exhausted_key(cluster, store.view.nodes.all())
        if exhausted:
            left = min(left, age.seconds_left(EXHAUSTED_KEY_PERIOD.total_seconds()))
        if left > 0:
            await changes.next(min(left, MAX_SLEEP))
            continue
        await transact_until_successful(
            store,
            lambda tx, lamport=lamport: rotate_network_keys(tx, lamport),  # type: ignore[misc]
        )
        log.info("network_keys.rotated", exposed=exposed, worn=exhausted)
