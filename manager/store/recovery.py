"""Continues the store from a state whose later history is lost, such as a backup.

Clients remember versions from the lost history, and nobody knows how far it went. The new history
therefore begins at a version that is derived from the time. That version is also higher than those
of an earlier recovery from the same state.
"""

from __future__ import annotations

from typing import Final

from manager.store.tables import TableId
from swarm.api.docker.swarmkit import objects_pb2
from swarm.api.overswarm.v1 import store_pb2
from swarm.errors import ExhaustedError
from swarm.util.durations import SECOND

VERSIONS_PER_SECOND: Final = 10_000
"""The rate at which the first version grows with the time. No log sustains so many entries."""

MIN_FIRST_VERSION: Final = 1 << 32
"""The first version on a host whose clock was never set."""

MAX_FIRST_VERSION: Final = 1 << 52
"""Half of 2^53, above which clients that read JSON lose precision."""


def begin_new_history(index: int, snapshot: bytes, now: int) -> tuple[int, bytes]:
    """Return the index and the snapshot with which the store continues after a recovery.

    Every object gets the new version, so an update that is based on an earlier read is refused.
    Scheduler leases end, because they may have changed hands in the lost history.

    Args:
        index: the version of the surviving state.
        snapshot: that state.
        now: the time, in nanoseconds since the epoch.
    """
    version = _first_version(index, now)
    state = store_pb2.StoreSnapshot.FromString(snapshot)
    state.ClearField("receipts")  # Receipts differ between managers.
    records = [record for record in state.records if TableId(record.table) is not TableId.LEASE]
    state.ClearField("records")
    for record in records:
        record.version = version
        if TableId(record.table) is TableId.SERVICE:
            service = objects_pb2.Service.FromString(record.object)
            service.last_edit.version.index = version
            record.object = service.SerializeToString(deterministic=True)
        state.records.append(record)
    return version, state.SerializeToString(deterministic=True)


def _first_version(index: int, now: int) -> int:
    version = max(now * VERSIONS_PER_SECOND // SECOND, MIN_FIRST_VERSION)
    if version <= index:  # The clock is behind that of an earlier recovery.
        version += index
    if version > MAX_FIRST_VERSION:
        raise ExhaustedError(
            f"the state's version {index} is too high to continue from; restore an earlier backup"
        )
    return version
