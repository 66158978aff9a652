"""Takes over a container that was started before this agent, possibly by Docker's swarm mode.

``swarm migrate`` leaves such a container running without its overlay networks. If the container
mounts the engine's socket, the command also renames it, and the task gets a new container with
Overswarm's socket. The old container is deleted last, because it is the only record of the names of
the task's anonymous volumes.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from typing import Any, Final

from agent.lifecycle.supervision import first_of
from agent.runtime.spec import State
from agent.tasks.container import ContainerLostError, Observed, ResumeAgainError
from agent.tasks.engine_container import NOT_FOUND
from agent.tasks.image import CREATE_TIMEOUT, ImageContainer
from agent.tasks.podman_wiring import PodmanWiring
from swarm.contract import DOCKER_SOCKET, FORMER_MANAGER_LABEL, REPLACE_SUFFIX, USER_AGENT
from swarm.docker.client import Engine, EngineError
from swarm.docker.containers import endpoints_of
from swarm.errors import SwarmError, UnavailableError
from swarm.model import NodeRole, TaskState
from swarm.settings.stop_grace import stop_grace_of

ROLE_POLL: Final = 0.5
"""Seconds between attempts to reach the manager of a node that has just been promoted."""


class AdoptedContainer(ImageContainer):
    """The container of a task that was started by an earlier agent or by Docker's swarm mode."""

    _was_healthy = False
    _has_inspected = False
    _is_outdated = False
    _spare_id = ""  # during a replacement: the new container until it has run, then the old one

    @cached_property
    def _postponed(self) -> asyncio.Event:
        return asyncio.Event()

    def _recognize(self, containers: Sequence[Mapping[str, Any]]) -> None:
        outdated = [listed for listed in containers if listed["Names"][0].endswith(REPLACE_SUFFIX)]
        others = [listed for listed in containers if listed not in outdated]
        super()._recognize(others)
        if outdated and all(listed["State"] == "created" for listed in others):
            self._spare_id = self._id
            self._id = outdated[0]["Id"]
            self._is_outdated = True
        elif outdated:
            self._spare_id = outdated[0]["Id"]

    async def observe(self, *, patient: bool = False) -> Observed | None:
        known = self._task.status.container
        if not self._id and known is not None and known.container_id in self._host.sole_containers:
            # This saves a search, in which the engine goes through all of its containers.
            self._host.sole_containers.remove(known.container_id)
            self._id = known.container_id
            self.observed = Observed(state=State.RUNNING, container_id=self._id, pid=known.pid)
        if not self._has_inspected and self._task.status.state is TaskState.RUNNING:
            observed = await self._observe_first(patient=patient)
        else:
            observed = await super().observe(patient=patient)
        self._has_inspected = True
        is_interrupted = self._is_outdated and self._spare_id
        if observed and is_interrupted and self._task.status.state <= TaskState.RUNNING:
            return replace(observed, state=State.RUNNING)  # resume() completes the replacement
        return observed

    async def _observe_first(self, *, patient: bool) -> Observed | None:
        """Inspect a container that a user may be restarting, which blocks until it has started."""
        engine = await (self._engine.up() if patient else self._engine.require())
        if not self._id:
            with contextlib.suppress(UnavailableError):  # The inspection repeats the search.
                await self._find()
        is_plain = self._id and not (engine.version.podman or self._is_outdated)
        if not is_plain or self._host.networks.running is None:
            return await super().observe(patient=patient)
        self._restarts.assume_signal()
        self._expect_restarts()
        observed = await super().observe(patient=patient)
        if observed and observed.state is State.EXITED:
            with contextlib.suppress(ContainerLostError):  # It has ended with its engine or host.
                await self.check_exit()
                await self._restarts.wait_for_return(self._id)
                observed = await super().observe(patient=patient)
        return observed

    async def resume(self) -> None:
        is_running = self.observed is not None and self.observed.state is State.RUNNING
        is_docker = not isinstance(self._wiring, PodmanWiring)
        if is_running and is_docker and not self._wiring.is_connected:
            # Also before a replacement: Docker never frees the host ports of a container
            # that stops without a network.
            await self._reconnect()
        elif is_running:
            await super().resume()
        if self._is_outdated and self._task.desired_state <= TaskState.RUNNING:
            if self._spare_id or await self._has_final_role():
                await self._replace()
            else:
                self._postponed.set()
        await self._delete_spare()

    async def attend(self) -> None:
        await first_of(super().attend(), self._await_replacement())
        raise ResumeAgainError

    async def _await_replacement(self) -> None:
        await self._postponed.wait()
        while not await self._has_final_role():
            await self._host.session.changes.changed(ROLE_POLL)

    async def _has_final_role(self) -> bool:
        """Return whether this node has its final role, and its Docker API is ready for that role.

        Until then, a container that uses the API is not replaced. A running proxy on a demoted
        manager keeps its routes, but a new one would have none.
        """
        node = self._host.session.node
        if node is None or FORMER_MANAGER_LABEL in node.spec.annotations.labels:
            return False
        if node.spec.desired_role is NodeRole.WORKER:
            return True
        api = Engine(self._host.settings.run_dir / DOCKER_SOCKET)
        try:
            await api.call("GET", f"/nodes/{node.id}", headers={"User-Agent": USER_AGENT})
        except SwarmError:
            return False
        finally:
            await api.close()
        return True

    async def _reconnect(self) -> None:
        self._wiring.is_adopted = True
        await self._wiring.refresh()
        endpoints = endpoints_of(await self._call("GET", "json"))
        await self._wiring.adopt(self._id, self._spec, endpoints)
        # A restart of the engine resets the health check.
        self._was_healthy = self._task.status.state is TaskState.RUNNING

    async def _replace(self) -> None:
        self._is_outdated = self._was_healthy = False
        self._wiring.is_adopted = True
        old_id = self._id
        description = await self._call("GET", "json")
        self._volumes.reuse(description, self._spec)
        await self._delete_spare()  # it may lack some of its networks
        try:
            await self._create()
        finally:
            if self._id != old_id:
                self._spare_id = self._id
                self._id = old_id
        await self.stop(stop_grace_of(self._task))
        await self._host.networks.require().detacher.detach_container(old_id)
        self._id = self._spare_id
        self._spare_id = old_id
        self.observed = None
        await self._start()

    async def healthy(self) -> None:
        if not self._was_healthy:
            await super().healthy()
        self._was_healthy = False  # The next start must pass the health check again.

    async def remove(self) -> None:
        await super().remove()
        await self._delete_spare()

    async def _delete_spare(self) -> None:
        """Delete the unused container of a replacement, but keep its volumes."""
        if self._spare_id:
            path = f"/containers/{self._spare_id}"
            try:
                await self._engine.call("DELETE", path, timeout=CREATE_TIMEOUT)
            except EngineError as error:
                if error.code != NOT_FOUND:
                    raise
            self._spare_id = ""
