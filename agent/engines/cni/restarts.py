"""Restarts Podman containers that failed to start while the swarm's networks were unavailable.

Only containers with a restart policy are started. Podman gives up after one failed start, and
before version 4.4 it does not store the reason. Each refused container is therefore recorded as an
empty file in the run directory. The plugin writes that file itself if the daemon is down.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import structlog

from agent.engines.cni import plugin
from agent.engines.restarts import ATTEMPTS, after_outages
from agent.lifecycle.processes import UNPROTECTED, output
from agent.linux.init_process import CONTAINER_ID
from agent.session.service import Session
from swarm.errors import HostError, SwarmError
from swarm.util.untrusted import json_untrusted

MAX_REFUSED: Final = 4096
"""Maximum number of refused containers that are recorded for a later restart.

A limit is needed because Kubernetes uses a new ID for every retry.
"""

MAX_PARALLEL: Final = 4
PODMAN_TIMEOUT: Final = 120.0

_SYSTEMD_VARIABLES: Final = ("INVOCATION_ID", "NOTIFY_SOCKET", "LISTEN_")
"""Prefixes of the environment variables that are not passed on to Podman.

They would make the container part of the daemon's systemd unit.
"""

log = structlog.get_logger(component="cni")


class RefusedContainers:
    """Records containers whose last attach failed temporarily, and restarts them later.

    Args:
        socket: where the daemon serves the plugin.
    """

    def __init__(self, socket: Path) -> None:
        self._directory = socket.with_name(socket.name + plugin.REFUSED)
        self._due = asyncio.Event()
        self._parallel = asyncio.Semaphore(MAX_PARALLEL)

    def ids(self) -> list[str]:
        try:
            return [
                path.name for path in self._directory.iterdir() if CONTAINER_ID.fullmatch(path.name)
            ]
        except OSError:
            return []

    def add(self, container_id: str) -> None:
        with contextlib.suppress(OSError):
            if shutil.which("podman") and len(self.ids()) < MAX_REFUSED:
                self._directory.mkdir(mode=0o700, exist_ok=True)
                (self._directory / container_id).touch()
                self._due.set()

    def discard(self, container_id: str) -> None:
        with contextlib.suppress(OSError):
            (self._directory / container_id).unlink()

    def clear(self) -> None:
        shutil.rmtree(self._directory, ignore_errors=True)

    async def restart(self, session: Session) -> None:
        """Retry the refused containers whenever a manager is reachable, until cancelled."""
        if self.ids():
            self._due.set()
        await after_outages(session, self._due, self._try_all)

    async def _try_all(self, attempt: int) -> bool:
        await asyncio.gather(*(self._try(container_id, attempt) for container_id in self.ids()))
        return not self.ids()

    async def _try(self, container_id: str, attempt: int) -> None:
        async with self._parallel:
            # If this start is refused too, the container is recorded again.
            self.discard(container_id)
            try:
                for waiting_id in await _to_start(container_id):
                    await _podman("start", waiting_id)
                    log.info("container.restarted", container=waiting_id[:12])
            except SwarmError as error:
                log.warning(
                    "container.restart.failed", container=container_id[:12], reason=str(error)
                )
                if attempt < ATTEMPTS:
                    self.add(container_id)
            except asyncio.CancelledError:
                self.add(container_id)
                raise


async def _to_start(container_id: str) -> list[str]:
    """Return the IDs of the containers to restart after ``container_id`` was refused.

    For a pod's infra container, all containers in the pod are considered.
    """
    if not await _ids(f"id={container_id}"):  # it has been removed, or is another runtime's
        return []
    containers = await _inspect([container_id])
    pods = [container["Pod"] for container in containers if container.get("IsInfra")]
    if pods:
        containers = await _inspect(await _ids(f"pod={pods[0]}"))
    return [container["Id"] for container in containers if should_restart(container)]


def should_restart(container: Mapping[str, Any]) -> bool:
    """Return whether a container has a restart policy, has run before and is now stopped.

    ``container`` is an object from the output of ``podman inspect``.
    """
    state = container["State"]
    return (
        container["HostConfig"]["RestartPolicy"]["Name"] not in {"", "no"}
        and not state["StartedAt"].startswith("0001-")
        and state["Status"] not in {"running", "paused", "stopping", "removing"}
    )


async def _ids(condition: str) -> list[str]:
    return (await _podman("ps", "--all", "--quiet", "--no-trunc", "--filter", condition)).split()


async def _inspect(ids: list[str]) -> Any:
    try:
        return json_untrusted((await _podman("container", "inspect", *ids)).encode())
    except ValueError as error:
        raise HostError(f"'podman inspect' did not print valid JSON: {error}") from error


async def _podman(*words: str) -> str:
    """Run ``podman`` and return its output. The API is not used, because few hosts enable it."""
    environment = {
        key: text for key, text in os.environ.items() if not key.startswith(_SYSTEMD_VARIABLES)
    }
    return await output(
        f"podman {words[0]}", *UNPROTECTED, "podman", *words, env=environment, within=PODMAN_TIMEOUT
    )
