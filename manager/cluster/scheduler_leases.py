"""Leases, with which the copies of an external scheduler agree on the one that may write.

A lease is an object in the store, and every acquisition gives it a new token. A write checks the
token in its own transaction. The leader's clock only decides when a lease expires, so a wrong clock
never lets two holders write.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from manager.cluster.annotations import check_name
from manager.store import StoredLease, Transaction
from swarm.errors import ExhaustedError, InvalidArgumentError
from swarm.scheduler.model import Lease, LeaseLostError
from swarm.util.durations import SECOND

MAX_LEASES: Final = 256
MAX_HOLDER: Final = 256
"""Maximum length of a holder's description, in characters."""

MIN_SECONDS: Final = 2
DEFAULT_SECONDS: Final = 15
MAX_SECONDS: Final = 600


def acquire_lease(
    tx: Transaction, name: str, *, token: str, holder: str, client_id: str, duration: int
) -> None:
    """Create the lease on a name, unless it is held. ``duration`` is in nanoseconds, or 0."""
    check_name(name)
    duration = duration or DEFAULT_SECONDS * SECOND
    if not MIN_SECONDS * SECOND <= duration <= MAX_SECONDS * SECOND:
        raise InvalidArgumentError(f"a lease must last {MIN_SECONDS} to {MAX_SECONDS} seconds")
    if len(holder) > MAX_HOLDER:
        raise InvalidArgumentError(f"the holder may have at most {MAX_HOLDER} characters")
    delete_ended_leases(tx)
    if tx.scheduler_leases.find(name) is not None:
        return
    if len(tx.scheduler_leases) >= MAX_LEASES:
        raise ExhaustedError(f"schedulers already hold {MAX_LEASES} leases; release one first")
    tx.create(
        StoredLease(
            id=name.lower(),
            token=token,
            holder=holder,
            client_id=client_id,
            renewed_at=tx.now,
            duration=duration,
        )
    )


def require_lease(tx: Transaction, lease: Lease) -> StoredLease:
    """Return the stored lease, or raise LeaseLostError if ``lease`` has ended."""
    stored = tx.scheduler_leases.find(lease.name)
    if stored is None or stored.token != lease.token or _has_ended(tx, stored):
        raise LeaseLostError(
            f"the lease on {lease.name} has expired or was released; "
            "acquire it again, and plan from the current state"
        )
    return stored


def renew_lease(tx: Transaction, lease: Lease) -> None:
    """Extend a lease by its duration from now, or raise LeaseLostError."""
    tx.update(replace(require_lease(tx, lease), renewed_at=tx.now))


def release_lease(tx: Transaction, lease: Lease) -> None:
    """Delete a lease, unless it is gone or has another holder."""
    stored = tx.scheduler_leases.find(lease.name)
    if stored is not None and stored.token == lease.token:
        tx.delete(stored)


def delete_ended_leases(tx: Transaction) -> None:
    for stored in tx.scheduler_leases.all():
        if _has_ended(tx, stored):
            tx.delete(stored)


def _has_ended(tx: Transaction, stored: StoredLease) -> bool:
    """Return whether a lease has expired, or its holder's certificate was revoked."""
    # A renewal far in the future means that the clock was set back. It must not block a standby.
    has_expired = abs(tx.now - stored.renewed_at) >= stored.duration
    return has_expired or stored.client_id in tx.clusters.only().blacklisted_certificates
