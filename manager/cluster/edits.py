"""Distinguishes users' edits of a service from the changes that managers make.

Only users' edits conflict with an update. ``docker stack deploy`` makes several edits: one for each
changed secret or config, and then one for the service. A rollback undoes them together.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import Final

from manager.cluster.errors import SequenceError
from manager.cluster.runtime_spec import files_of
from manager.store import Transaction
from swarm.model import Edit, Service
from swarm.util.durations import MINUTE

MAX_DEPLOYMENT: Final = 15 * MINUTE
"""Idle time after which a stack deployment is considered abandoned, in nanoseconds."""


def edited(tx: Transaction, service: Service, *, stack: str = "") -> Service:
    """Return the service marked as edited by a user.

    ``stack`` names the stack whose deployment will make further edits, if any.
    """
    return replace(service, last_edit=Edit(version=tx.fresh.version, time=tx.now, stack=stack))


def check_no_conflict(service: Service, seen: int) -> None:
    """Raise SequenceError if a user has edited the service since version ``seen``."""
    if is_edited_since(service, seen):
        raise SequenceError


def is_edited_since(service: Service, seen: int) -> bool:
    """Return whether a user has edited the service since version ``seen``, or it never had that."""
    oldest = current = service.meta.version.index
    if service.last_edit is not None:
        oldest = service.last_edit.version.index
    elif service.spec_version is not None:
        # Stored data: Docker and our first releases kept no last edit.
        oldest = service.spec_version.index + 1
    return not min(oldest, current) <= seen <= current


def continues_deployment(
    service: Service, stack: str, now: int, replaced: Collection[str] = ()
) -> bool:
    """Return whether an edit belongs to the same stack deployment as the service's last edit.

    ``replaced`` holds the IDs of the secret or config that the edit replaces. A deployment never
    replaces the same one twice.
    """
    edit = service.last_edit
    previous = service.previous_spec
    if not stack or edit is None or previous is None:
        return False
    new_files = set(files_of(service.spec.task)) - set(files_of(previous.task))
    return (
        edit.stack == stack
        and now - (edit.time or 0) <= MAX_DEPLOYMENT
        and not any(file.id in replaced for file in new_files)
    )
