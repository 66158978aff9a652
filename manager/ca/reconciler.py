"""Carries out root CA rotations on the leader, as planned by :mod:`manager.ca.rotation`."""

from __future__ import annotations

import secrets
from dataclasses import replace
from typing import Final

import structlog

from manager.ca.client_certificates import with_root_digests
from manager.ca.rotation import (
    BATCH_INTERVAL,
    finish_rotation,
    next_step,
    request_renewal,
)
from manager.clock import Clock
from manager.cluster.changes import ChangeFeed
from manager.store import Store, Transaction
from swarm.errors import InvariantError, SwarmError
from swarm.model import Cluster, Node
from swarm.util.durations import SECOND

RETRY_SECONDS: Final = 1.0

log = structlog.get_logger(__name__)


async def reconcile_root_ca(store: Store, clock: Clock) -> None:
    """Carry out root rotations until cancelled. A new leader resumes an unfinished one."""
    changes = ChangeFeed(store, Node, Cluster)
    next_batch = 0
    pause: float | None = None
    while True:
        await changes.next(pause)
        pause = None
        cluster = next(iter(store.view.clusters.all()), None)
        if cluster is None or cluster.root_ca.root_rotation is None:
            continue
        step = next_step(cluster.root_ca, store.view.nodes.all(), clock.wall())
        try:
            if not step.remaining:
                if await store.transact(_finish):
                    log.info("root_rotation.finished")
                continue
            if step.renew and clock.monotonic() >= next_batch:
                count = await store.transact(_request_renewals)
                log.info("root_rotation.renewals_requested", nodes=count)
                next_batch = clock.monotonic() + BATCH_INTERVAL
        except InvariantError:
            raise
        except SwarmError as error:
            log.warning("root_rotation.delayed", detail=str(error))
            pause = RETRY_SECONDS
            continue
        waits = [next_batch - clock.monotonic()] if step.renew else []
        if step.check_at is not None:
            waits.append(step.check_at - clock.wall())
        pause = max(min(waits), 0) / SECOND if waits else None


def _request_renewals(tx: Transaction) -> int:
    """Mark the next batch of nodes for certificate renewal, and return their number."""
    root = tx.clusters.only().root_ca
    if root.root_rotation is None:
        return 0
    node_ids = next_step(root, tx.nodes.all(), tx.now).renew
    for node_id in node_ids:
        tx.update(request_renewal(tx.nodes.require(node_id)))
    return len(node_ids)


def _finish(tx: Transaction) -> bool:
    """Finish the root rotation if no node has an old certificate. Return whether it did."""
    cluster = tx.clusters.only()
    root = cluster.root_ca
    if root.root_rotation is None or next_step(root, tx.nodes.all(), tx.now).remaining:
        return False
    new = finish_rotation(root, secrets.token_bytes, fips=cluster.fips)
    tx.update(replace(cluster, root_ca=new, client_certificates=with_root_digests(cluster)))
    return True
