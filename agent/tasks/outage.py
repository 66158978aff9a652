"""Says when an outage of the engine is long, and tells the managers.

They then shut down the tasks that they can replace elsewhere.
"""

from __future__ import annotations

import asyncio
from typing import Final

from agent.engines.host import HostEngine
from agent.session.service import Session

MISSED_HEARTBEATS: Final = 3
"""Number of heartbeat periods after which the tasks of an unresponsive engine should move.

Managers wait just as long for an unresponsive node.
"""

MIN_OUTAGE: Final = 12.0
"""Minimum length of an engine outage before its tasks should move, in seconds.

This is longer than a single unanswered health check of the engine.
"""

POLL: Final = 0.25


def _outage_limit(session: Session) -> float:
    return max(MISSED_HEARTBEATS * session.heartbeat_period, MIN_OUTAGE)


def is_long_outage(engine: HostEngine, session: Session) -> bool:
    """Return whether the engine has been down for so long that its tasks should move."""
    seconds = asyncio.get_running_loop().time() - engine.state.value.since
    return not engine.can_run and seconds >= _outage_limit(session)


async def report_long_outages(engine: HostEngine, session: Session) -> None:
    """Update the node's description as soon as an outage becomes long, until cancelled."""
    async for _ in engine.state:
        while engine.state.value.problem and not is_long_outage(engine, session):
            await engine.state.changed(POLL)
        session.update_description()
