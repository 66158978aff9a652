"""Promotes new managers to voters in the Raft group; runs on the leader.

A new manager joins as a learner. It becomes a voter when it has caught up.
"""

from __future__ import annotations

import asyncio
from typing import Final

import structlog

from manager.raft import RaftThread
from manager.replication import NotLeaderError
from swarm.errors import InvariantError, SwarmError

PROMOTION_SECONDS: Final = 2.0
"""Seconds to wait for one learner to catch up before trying the next."""

RETRY_SECONDS: Final = 0.5

log = structlog.get_logger(__name__)


async def promote_learners(raft: RaftThread) -> None:
    """Promote each learner to a voter as soon as it has caught up, until cancelled."""
    changed = asyncio.Event()
    unsubscribe = raft.on_status(lambda _: changed.set())
    try:
        while True:
            changed.clear()
            learners = [member.raft_id for member in raft.status.members.values() if member.learner]
            for raft_id in learners:
                try:
                    async with asyncio.timeout(PROMOTION_SECONDS):
                        await raft.promote(raft_id)
                except TimeoutError:
                    log.debug("manager.still_learner", raft_id=f"{raft_id:x}")
                except (InvariantError, NotLeaderError):
                    raise
                except SwarmError as error:
                    log.warning(
                        "manager.promotion_failed", raft_id=f"{raft_id:x}", detail=str(error)
                    )
            if learners:
                await asyncio.sleep(RETRY_SECONDS)
            else:
                await changed.wait()
    finally:
        unsubscribe()
