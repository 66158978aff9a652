"""Takes over a container that was started before this agent, possibly by Docker's swarm mode.

``swarm migrate`` leaves such a container running without its overlay networks. If it holds the
engine's socket, the command also renames it, and the task gets a new container with our socket.
"""

from __future__ import annotations

from typing import Any

from agent.tasks.image import CREATE_TIMEOUT, ImageContainer
from agent.tasks.podman_wiring import PodmanWiring
from agent.tasks.task import TaskTiming
from swarm.api.docker.swarmkit import specs_pb2
from swarm.contract import REPLACE_SUFFIX
from swarm.model import TaskState


class AdoptedContainer(ImageContainer):
    """The container of a task that was already under way when this agent heard of it."""

    _was_healthy = False

    async def resume(self) -> None:
        if self._pause_id or isinstance(self._wiring, PodmanWiring):
            return await super().resume()
        inspected = await self._call("GET", "json")
        if self._wiring.is_connected:
            await super().resume()
        else:
            # Also before a replacement: Docker never frees the host ports of a container
            # that stops without a network.
            await self._wiring.refresh()
            connected = inspected["NetworkSettings"].get("Networks") or ()
            await self._wiring.adopt(self._id, self._spec, connected)
            # A restart of the engine resets the health check.
            self._was_healthy = self._task.status.state is TaskState.RUNNING
        if inspected["Name"].endswith(REPLACE_SUFFIX):
            await self._replace(inspected["Mounts"])

    async def healthy(self) -> None:
        if not self._was_healthy:
            await super().healthy()

    async def _replace(self, mounts: list[dict[str, Any]]) -> None:
        _reuse_anonymous_volumes(self._spec, mounts)
        await self.stop(TaskTiming().grace if self.grace is None else self.grace)
        await self._host.networks.detach_container(self._id)
        await self._engine.call("DELETE", f"/containers/{self._id}", timeout=CREATE_TIMEOUT)
        self._was_healthy = False
        await self._create()
        await self._start()


def _reuse_anonymous_volumes(spec: specs_pb2.ContainerSpec, mounts: list[dict[str, Any]]) -> None:
    """Name the volumes among a container's ``mounts`` in the spec of its successor."""
    named = {mount.target for mount in spec.mounts if mount.source}
    volumes = {
        mount["Destination"]: mount["Name"]
        for mount in mounts
        if mount["Type"] == "volume" and mount["Destination"] not in named
    }
    for mount in spec.mounts:
        mount.source = volumes.pop(mount.target, mount.source)
    for target, name in volumes.items():
        spec.mounts.add(type=specs_pb2.MOUNT_TYPE_VOLUME, source=name, target=target)
