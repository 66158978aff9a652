"""Limits on the size of a transaction, and of the whole state.

The state must fit into a snapshot, or no manager could join and no backup could be restored. Only
the leader checks this, when it builds a transaction, so managers of different releases still apply
the same entries.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from manager.store.log_format import MAX_OBJECT_BYTES, MAX_TRANSACTION_BYTES, StoreAction
from manager.store.tables import TableId
from swarm.api.overswarm.v1 import store_pb2
from swarm.errors import ExhaustedError, InvalidArgumentError

MIB: Final = 1 << 20
MAX_STATE_FOR_OBJECTS: Final = 384 * MIB
MAX_STATE_FOR_TASKS: Final = 416 * MIB
MAX_STATE_FOR_UPDATES: Final = 448 * MIB

_USER_TABLES: Final = (TableId.SERVICE, TableId.SECRET, TableId.CONFIG)
MAX_STATE_BYTES: Final[dict[tuple[int, int], int]] = {
    **{
        (StoreAction.CREATE, table): MAX_STATE_FOR_OBJECTS
        for table in (*_USER_TABLES, TableId.NETWORK)
    },
    **{(StoreAction.CREATE, table): MAX_STATE_FOR_TASKS for table in (TableId.TASK, TableId.NODE)},
    **{(StoreAction.UPDATE, table): MAX_STATE_FOR_UPDATES for table in _USER_TABLES},
}
"""Maximum size of the state after a change, in bytes, keyed by (action, table).

The limits are staggered. A swarm that accepts no new services still replaces tasks, and one that
accepts no new tasks can still be scaled down. Other changes, such as status updates and removals,
are never rejected.
"""


class TooLargeError(InvalidArgumentError):
    """A transaction exceeds the size limit. It may succeed if it is split up."""


def check_size(
    transaction: store_pb2.StoreTransaction, state: int, size_of: Callable[[int, str], int]
) -> int:
    """Enforce the size limits on a transaction, and return the growth of the state in bytes.

    Only changes that are subject to a limit count towards the growth.

    Args:
        transaction: the encoded transaction.
        state: the size of the state before the transaction, in bytes.
        size_of: returns the size of a stored object, by table and ID.

    Raises:
        TooLargeError: the transaction is too large.
        ExhaustedError: the state would become too large.
    """
    parts = [len(part) for part in transaction.parts]
    shared = growth = 0
    limits = set()
    for change in transaction.changes:
        size = sum([parts[place] for place in change.parts])
        shared += size
        limit = MAX_STATE_BYTES.get((change.action, change.table))
        if limit is not None:
            growth += size + len(change.object) - size_of(change.table, change.id)
            limits.add(limit)
    for size, limit in (
        (transaction.ByteSize(), MAX_TRANSACTION_BYTES),
        (shared, MAX_OBJECT_BYTES),
    ):
        if size > limit:
            raise TooLargeError(
                f"a transaction of {size} bytes exceeds {limit}; "
                "make it smaller, or split it into several"
            )
    if growth > 0 and state + growth > min(limits):
        raise ExhaustedError(
            f"the state of the swarm would exceed {min(limits) // MIB} MiB: "
            "remove configs, secrets or services, or lower the task history limit"
        )
    return growth
