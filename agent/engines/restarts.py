"""Restarts containers that failed to start while the swarm's networks were unavailable.

Docker applies a restart policy when a container exits, but not when it fails to start. It does
store the error, even across a reboot, so this module needs no state. For Podman, see
:mod:`agent.engines.cni.restarts`.

A migration can leave ``live-restore`` on until Docker's next start. That start stops the surviving
containers as if the user had done so, which disables the policy ``unless-stopped``. They are
restarted here too.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

import structlog

from agent.engines.plugin import NAME
from agent.session.service import Session
from swarm.errors import SwarmError
from swarm.util.backoff import Backoff

if TYPE_CHECKING:
    from agent.engines.docker import Docker

ATTEMPTS: Final = 6
"""Maximum number of attempts to restart containers after an outage.

The first may fail while the managers still hold a container's static address.
"""

FIRST_PAUSE: Final = 1.0
"""Delay before the first restart attempt, in seconds. It lets the engine record the failure."""

_OUR_FAILURE: Final = re.compile(rf'{NAME}: |/{NAME}\.sock|"{NAME}"')
"""Matches the driver's refusals, and Docker's own errors for a driver that does not answer."""

log = structlog.get_logger(component="engines")


async def after_outages(
    session: Session, due: asyncio.Event, attempt: Callable[[int], Awaitable[bool]]
) -> None:
    """Retry ``attempt`` with backoff whenever ``due`` is set and a manager is reachable.

    ``attempt`` receives the attempt number and returns whether it succeeded.
    """
    while True:
        await due.wait()
        backoff = Backoff(FIRST_PAUSE, 30.0)
        for number in range(1, ATTEMPTS + 1):
            await session.active()
            await asyncio.sleep(backoff.failed())
            due.clear()
            if await attempt(number):
                break


async def restart_failed(docker: Docker) -> bool:
    """Start the containers that Docker has given up on. Return whether all have started."""
    try:
        missed = await docker.missed_restarts(_OUR_FAILURE)
    except SwarmError as error:
        log.debug("containers.unknown", reason=str(error))
        return False
    return all(await asyncio.gather(*(_start(docker, name) for name in missed)))


async def _start(docker: Docker, container_id: str) -> bool:
    try:
        await docker.start(container_id)
    except SwarmError as error:
        log.warning("container.restart.failed", container=container_id[:12], reason=str(error))
        return False
    log.info("container.restarted", container=container_id[:12])
    return True
