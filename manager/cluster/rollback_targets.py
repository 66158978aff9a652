"""Keeps a rollback from undoing a change that is older than the last update or deployment.

An update that changes nothing supersedes the service's previous spec, so that a rollback leaves the
service as it is. ``swarm deploy`` sends no update for the services that it leaves alone, and names
them to the managers instead.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from manager.cluster.edits import is_edited_since
from manager.store import Transaction, View
from swarm.model import RollbackTarget, Service, UpdateState
from swarm.status_messages import is_rebalance

# Stored data: before 0.14, an update that changed nothing stored REPEATED.
_SUPERSEDED: Final = frozenset({RollbackTarget.SUPERSEDED, RollbackTarget.REPEATED})


def has_older_target(view: View, service_id: str, seen: int) -> bool:
    """Return whether a service has a different previous spec, and no edit since ``seen``."""
    service = view.services.get(service_id)
    if service is None or is_edited_since(service, seen):
        return False
    return service.previous_spec not in (None, service.spec)


def supersede_target(tx: Transaction, service_id: str, seen: int) -> None:
    """Mark a service's previous spec as superseded, unless it was edited after version ``seen``."""
    if has_older_target(tx, service_id, seen):
        service = tx.services.require(service_id)
        tx.update(without_superseded(replace(service, rollback_target=RollbackTarget.SUPERSEDED)))


def without_superseded(service: Service, *, for_manual_rollback: bool = False) -> Service:
    """Return the service with its current spec in place of a superseded previous one.

    An unfinished update keeps the previous spec for the case that it fails: it is then rolled back
    automatically, or pauses until the user does that.
    """
    if service.rollback_target not in _SUPERSEDED:
        return service
    status = service.update_status
    if status is not None and service.job_status is None and not is_rebalance(status):
        may_fail = status.state is UpdateState.UPDATING and not for_manual_rollback
        if may_fail or status.state is UpdateState.PAUSED:
            return service
    return replace(service, previous_spec=service.spec, previous_spec_version=service.spec_version)
