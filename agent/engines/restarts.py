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
import time
from collections.abc import Awaitable, Callable, Collection
from datetime import datetime
from typing import TYPE_CHECKING, Final

import structlog

from agent.engines.busy import skipping_busy
from agent.engines.plugin import NAME
from agent.session.service import Session
from swarm.docker.containers import InspectedContainer, endpoints_of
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

MAX_DOWNTIME: Final = 3600.0
"""For how many seconds a container that a starting dockerd has stopped may still be restarted.

After that, its owner may rely on its staying stopped.
"""

_VANISHED: Final = 255
"""The exit code that a starting dockerd records for a container whose process is gone."""

_OUR_FAILURE: Final = re.compile(rf'{NAME}: |/{NAME}\.sock|"{NAME}"')
"""Matches the driver's refusals, and Docker's own errors for a driver that does not answer."""

_MISSING_NETWORK: Final = re.compile(r"network \S+ not found")
"""Matches Docker's error for a start between the removal of a copy and its replacement."""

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


async def restart_failed(docker: Docker, copies: Collection[str]) -> bool:
    """Start the containers that Docker has given up on. Return whether all have started.

    ``copies`` are the names of the swarm's networks in the engine.
    """
    stopped = []

    async def inspect(container_id: str) -> None:
        stopped.append(await docker.find_container(container_id))

    try:
        listed = await docker.standalone_containers(["exited"])
        if not listed:
            return True
        has_all = await skipping_busy(inspect, (entry["Id"] for entry in listed))
        startup = await docker.startup()
    except SwarmError as error:
        log.debug("containers.unknown", reason=str(error))
        return False
    now = time.time()
    booted_at = now - time.clock_gettime(time.CLOCK_BOOTTIME)
    due = []
    for container in filter(None, stopped):
        if is_due(container, startup, booted_at=booted_at, now=now, copies=copies):
            due.append(container["Id"])
    started = await asyncio.gather(*(_start(docker, container_id) for container_id in due))
    return has_all and all(started)


def is_due(
    container: InspectedContainer,
    startup: tuple[float, float],
    *,
    booted_at: float,
    now: float,
    copies: Collection[str] = (),
) -> bool:
    """Return whether a stopped container should run. See also :meth:`Docker.startup`."""
    state = container["State"]
    policy = container["HostConfig"]["RestartPolicy"]["Name"]
    if state["Status"] != "exited" or policy in {"", "no"}:
        return False
    if _OUR_FAILURE.search(state["Error"]):
        return True
    if _MISSING_NETWORK.search(state["Error"]):
        return any(name in copies for name in endpoints_of(container))
    if state["Error"]:
        # A sidecar fails to start until the owner of its network namespace runs again.
        if not container["HostConfig"]["NetworkMode"].startswith("container:"):
            return False
    elif policy != "unless-stopped":
        return False
    started_at = datetime.fromisoformat(state["StartedAt"]).timestamp()
    finished_at = datetime.fromisoformat(state["FinishedAt"]).timestamp()
    if state["ExitCode"] == _VANISHED and started_at < booted_at:
        return False  # The host went down while a user was stopping it.
    launched_at, ready_at = startup
    # If the clock was set while dockerd started, that period seems to begin before the boot.
    return max(launched_at, booted_at, now - MAX_DOWNTIME) < finished_at < ready_at


async def _start(docker: Docker, container_id: str) -> bool:
    try:
        await docker.start(container_id)
    except SwarmError as error:
        log.warning("container.restart.failed", container=container_id[:12], reason=str(error))
        return False
    log.info("container.restarted", container=container_id[:12])
    return True
