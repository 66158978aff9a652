"""The adapter for Docker, which queries and manages its containers and networks."""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import json
import re
import time
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar, cast

import structlog

from agent.engines.adapter import Adapter, Podman
from agent.engines.busy import BusyContainers, skipping_busy
from agent.engines.descriptions import Container
from agent.engines.detect import EngineVersion, Event
from agent.engines.facts import data_paths, engine_facts
from agent.engines.log_limits import LogConfig, docker_options, limit_for_docker
from agent.engines.plugin import NAME, caller, has_other_plugins
from agent.engines.userns import IdMap, id_maps
from agent.networks.network import is_overlay, overlay_network
from swarm.contract import TASK_LABEL
from swarm.docker import process, reloads
from swarm.docker.address_pools import Pool, count_assignable
from swarm.docker.client import Engine, EngineError
from swarm.docker.containers import InspectedContainer, ListedContainer, endpoints_of
from swarm.errors import HostError, SwarmError, UnavailableError
from swarm.model import Driver, IPAMOptions, Network, NodeDescription
from swarm.reports.problems import Problem
from swarm.util.disk import on_disk
from swarm.util.ip import IPNetwork

JOIN_SECONDS: Final = 0.25
"""Timeout for API requests made while handling a driver call from dockerd, in seconds.

dockerd does not respond to API requests while it restores containers at startup.
"""


DESCRIPTION_SECONDS: Final = 300.0
"""Maximum age of the cached description of the engine, in seconds."""

INSPECT_SECONDS: Final = 120.0
"""Timeout for inspecting or starting a container, in seconds.

Docker blocks an inspect request until the container has finished starting.
"""

CREATE_NETWORK_SECONDS: Final = 300.0
"""Timeout for creating a network. The task that needs it fails after that."""

NETWORK_OPTION: Final = "network"
"""IPAM option that carries the swarm network's ID.

Docker passes neither that ID nor the network's name to the driver.
"""

DATA_ROOT: Final = "/var/lib/docker"

_CONTAINER_ACTIONS: Final = ("create", "destroy", "die", "health_status", "kill", "rename")
_ENDPOINT_ACTIONS: Final = ("connect", "disconnect")
_EVENTS: Final = {
    "type": ["container", "network", "daemon"],
    "event": [*_CONTAINER_ACTIONS, *_ENDPOINT_ACTIONS, "reload"],
}

T = TypeVar("T")

log = structlog.get_logger(component="engines")


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineNetwork:
    """A network in the local Docker engine.

    Attributes:
        swarm_id: the ID of the corresponding overlay network. It is empty for other drivers.
        capacity: the number of IPv4 addresses that it has for containers.
    """

    id: str
    name: str
    driver: str
    swarm_id: str
    subnets: frozenset[IPNetwork]
    internal: bool = False
    capacity: int = 0


class _Described(NamedTuple):
    """A cached description of the engine, and the number of changes before it was requested."""

    facts: NodeDescription
    changes: int
    expires: float


class Docker(Adapter):
    """The adapter for Docker. Call :meth:`identify` to check whether the engine is Podman.

    Attributes:
        network_changes: counts the restarts and events that have outdated a list of networks.
        busy: the containers that block calls. The host's engine replaces this with its own.
    """

    def __init__(self, path: Path, client: type[Engine] = Engine) -> None:
        super().__init__(client(path), client(path, chunked=False), EngineVersion(api=()))
        self.network_changes = 0
        self.busy = BusyContainers(self.api.call)
        self._data_root = ""
        self._warnings: frozenset[str] = frozenset()
        self._changes = 0  # restarts and events that may have changed the description
        self._described: _Described | None = None
        self._info: Mapping[str, Any] = {}  # the source of the description
        self._pools: tuple[Pool, ...] = ()
        self._log_default: LogConfig | None = None
        self._reading_log_default = asyncio.Lock()
        self._reloaded_at = 0.0

    async def close(self) -> None:
        await self.busy.close()
        await self.api.close()
        await self.plain.close()

    async def identify(self) -> Adapter:
        """Query the engine's version and return the matching adapter, for Docker or Podman."""
        self._changes += 1
        self.network_changes += 1
        self._pools = ()
        self._log_default = None
        self.version = await self._get("/version", _read_version, client=self.plain)
        return Podman(self.api, self.plain, self.version) if self.version.podman else self

    def ping_interval(self, *, has_tasks: bool) -> float:  # noqa: ARG002
        return 0.0

    async def events(self, since: float) -> AsyncIterator[Event]:
        async for event in self.api.events(_EVENTS, since=since):
            actor = event.get("Actor") or {}
            kind = str(event.get("Type"))
            action = str(event.get("Action"))
            if kind == "daemon":
                self._reloaded_at = time.time()
                self._changes += 1
                continue
            if (kind, action) == ("network", "create"):  # its driver may be new to the engine
                self._changes += 1
            container_id = ""
            if action in _ENDPOINT_ACTIONS:
                container_id = str((actor.get("Attributes") or {}).get("container"))
            elif kind == "network":
                self.network_changes += 1
            yield Event(kind, action, str(actor.get("ID")), container_id)

    async def next_change(
        self, container_id: str, events: asyncio.Queue[Event], health_interval: float
    ) -> None:
        del container_id, health_interval  # Docker reports every change as an event.
        await events.get()

    async def describe(self) -> NodeDescription:
        """Return the engine's description, which is cached until an event may have changed it.

        dockerd runs several programs for each request. Nothing is cached on a host with other
        plugins, because dockerd loads some of them on first use and sends no event.
        """
        now = time.monotonic()
        if await on_disk(has_other_plugins, self.root):
            self._changes += 1
            return await self._read_description()
        changes = self._changes
        known = self._described
        if known is None or known.changes != changes or now >= known.expires:
            facts = await self._read_description()
            known = self._described = _Described(facts, changes, now + DESCRIPTION_SECONDS)
        return known.facts

    async def _read_description(self) -> NodeDescription:
        info = await self.api.call("GET", "/info")
        facts = engine_facts(info, await self.api.call("GET", "/plugins") or ())
        self._info = info
        self._data_root = str(info.get("DockerRootDir") or "")
        self._data_paths = data_paths(info)
        self.keeps_containers = bool(info.get("LiveRestoreEnabled"))
        warnings = frozenset(info.get("Warnings") or ())
        for warning in sorted(warnings - self._warnings):
            log.warning("engine.warning", text=warning)
        self._warnings = warnings
        return facts

    async def id_maps(self) -> tuple[IdMap, IdMap]:
        return await on_disk(id_maps, await self._get("/info", dict), self.root)

    async def has_interrupted(self, finished_at: float) -> bool:
        """Return whether a container was stopped by a shutdown of the host or of Docker.

        Docker recreates its default bridge network at startup, after stopping leftover containers.
        That network's creation time therefore marks the last restart.
        """
        if self.keeps_containers:
            with contextlib.suppress(SwarmError):
                await self.describe()  # It may have restarted without live-restore.
        if not self.keeps_containers:
            try:
                if finished_at < await self._get("/networks/bridge", _created, client=self.plain):
                    return True
            except UnavailableError:
                return True  # The container is stopping.
            except EngineError:
                pass  # The container runs without that network.
        return await super().has_interrupted(finished_at)

    async def problems(self) -> tuple[Problem, ...]:
        await self.describe()
        if not await self._was_reloaded(self._info):
            return ()
        lost = await self._read_process(partial(reloads.lost_on_reload, self._info))
        if not lost:
            return ()
        text = f"Docker has reloaded its configuration, and so has lost: {', '.join(lost)}"
        remedy = "restart Docker there, which restarts its containers: systemctl restart docker"
        return (Problem(text=text, remedy=remedy),)

    async def _was_reloaded(self, info: Mapping[str, Any]) -> bool:
        """Look for traces of a reload. The engine itself remembers only its last 256 events."""
        query = {"since": "1", "until": f"{time.time():.6f}", "filters": '{"event":["reload"]}'}
        async with self.api.stream("GET", "/events", query=query) as events:
            if reloads.hides_pools(info) or await events.readline():
                return True
        launched_at = await self._read_process(process.launched_at)
        if self._reloaded_at > launched_at:
            return True
        # Only an engine that starts with live-restore keeps its predecessor's default network.
        has_restored = await self._get("/networks/bridge", _created) < launched_at
        return has_restored and not info.get("LiveRestoreEnabled")

    async def _get(
        self,
        path: str,
        read: Callable[[Any], T],
        *,
        filters: Mapping[str, list[str]] | None = None,
        client: Engine | None = None,
        timeout: float | None = None,  # noqa: ASYNC109  # the client enforces it
    ) -> T:
        """Send a GET request to the engine and parse the response with ``read``."""
        query = {"all": "1", "filters": json.dumps(filters)} if filters else None
        answer = await (client or self.api).call("GET", path, query=query, timeout=timeout)
        try:
            return read(answer)
        except (LookupError, TypeError, ValueError, AttributeError) as error:
            raise EngineError(200, f"cannot parse the engine's response to {path}") from error

    # -- containers ----------------------------------------------------------------------------

    async def joining(
        self, network_id: str, endpoint_id: str, seconds: float = JOIN_SECONDS
    ) -> Container | None:
        """Return the container that dockerd is connecting, or None if the lookup fails.

        The result has no aliases. They require inspecting the container, which blocks until the
        driver call that connects it has returned.
        """

        def read_names(network: Any) -> list[str]:
            entries = network["Containers"].values()
            return [str(entry["Name"]) for entry in entries if entry["EndpointID"] == endpoint_id]

        with contextlib.suppress(TimeoutError, UnavailableError, EngineError):
            async with asyncio.timeout(seconds):
                names = await self._get(f"/networks/{network_id}", read_names)
                if names:
                    return await self._get(
                        "/containers/json",
                        lambda listing: _read_listed(listing[0], names[0]),
                        filters={"name": [f"^/{re.escape(names[0])}$"]},
                    )
        return None

    async def data_root(self) -> str:
        """Return Docker's data directory, or the default one if it is unknown."""
        if not self._data_root and (pid := caller.get()):  # A starting dockerd answers no requests.
            with contextlib.suppress(OSError, HostError):
                values = await on_disk(process.setting, Path(f"/proc/{pid}"), "data-root")
                return str(next(iter(values), DATA_ROOT))
        if not self._data_root and self.version.api:
            with contextlib.suppress(TimeoutError, SwarmError):
                await asyncio.wait_for(self.describe(), JOIN_SECONDS)
        return self._data_root or DATA_ROOT

    async def limit_log(self, wanted: LogConfig) -> LogConfig:
        async with self._reading_log_default:  # It changes only when dockerd restarts.
            if self._log_default is None:
                driver = await self._get("/info", lambda info: str(info.get("LoggingDriver") or ""))
                options = {}
                with contextlib.suppress(HostError):  # A needless limit is better than none.
                    options = await self._read_process(docker_options)
                self._log_default = LogConfig(driver, options)
            return limit_for_docker(wanted, self._log_default)

    async def name_servers(self) -> tuple[str, ...]:
        try:
            return await self._read_process(process.name_servers)
        except SwarmError as error:
            log.warning("engine.dns.unknown", reason=str(error), remedy="give the service --dns")
            return ()

    async def endpoints(self, network_id: str) -> dict[str, str]:
        """Map the endpoint IDs on a Docker network to their container IDs.

        A container ID is empty while dockerd is still connecting the container.
        """

        def read(network: Any) -> dict[str, str]:
            containers = {}
            for key, endpoint in (network["Containers"] or {}).items():
                is_connecting = key.startswith("ep-")
                containers[str(endpoint["EndpointID"])] = "" if is_connecting else str(key)
            return containers

        return await self._get(f"/networks/{network_id}", read)

    async def inspect(self, container_id: str, read: Callable[[Any], T]) -> T:
        """Inspect a container and parse the response with ``read``. This waits while it starts."""
        with self.busy.watching(container_id):
            return await self._get(
                f"/containers/{container_id}/json", read, timeout=INSPECT_SECONDS
            )

    async def network_names(self, container_id: str) -> list[str]:
        """Return the names of a container's networks, without waiting for it to start."""

        def read(listing: Any) -> list[str]:
            return list(endpoints_of(listing[0])) if listing else []

        return await self._get("/containers/json", read, filters={"id": [container_id]})

    async def find_container(self, container_id: str) -> InspectedContainer | None:
        """Inspect a container. Return None if it has been removed, or is damaged.

        Raises:
            ContainerBusyError: the engine is busy with it.
        """
        try:
            return await self.busy.unless_busy(
                container_id, partial(self.inspect, container_id, _read_inspected)
            )
        except EngineError:
            return None

    async def saved_container(self, container_id: str) -> Any:
        """Return the description of a container in dockerd's files, or None if there is none."""
        directory = self.root / (await self.data_root()).lstrip("/") / "containers" / container_id
        try:
            return json.loads(await on_disk((directory / "config.v2.json").read_bytes))
        except (OSError, ValueError) as error:
            log.warning("container.file.unreadable", container=container_id, reason=str(error))
            return None

    async def standalone_containers(self, states: Iterable[str]) -> list[ListedContainer]:
        """List the containers that are in one of the states, and belong to no task."""

        def read(listing: Any) -> list[ListedContainer]:
            return [entry for entry in listing if TASK_LABEL not in (entry["Labels"] or ())]

        return await self._get("/containers/json", read, filters={"status": list(states)})

    async def startup(self) -> tuple[float, float]:
        """Return a period in which dockerd was starting, and served no requests yet.

        It is empty if unknown, or if dockerd has restored running containers.
        """
        try:
            ready_at = await self._get("/networks/bridge", _created)
            return await self._read_process(process.launched_at), ready_at
        except (EngineError, HostError):  # there is no such network, or dockerd is not visible
            return 0.0, 0.0

    async def start(self, container_id: str) -> None:
        path = f"/containers/{container_id}/start"
        await self.api.call("POST", path, timeout=INSPECT_SECONDS)

    # -- networks ------------------------------------------------------------------------------

    async def can_have_networks(self) -> bool:
        """Return whether our networks can be created in this engine.

        The engine must be Docker and not in swarm mode, where it has its own overlay networks.
        """
        # The API version is empty until the engine has responded.
        if self.version.podman or not self.version.api:
            return False
        return not await self.is_in_swarm_mode()

    async def is_in_swarm_mode(self) -> bool:
        # Docker 23 and later name their state here. For /info, dockerd runs several programs.
        if state := (await self.api.ping()).get("Swarm"):
            return state != "inactive"
        return await self._get(
            "/info", lambda info: bool(info["Swarm"]["LocalNodeState"] != "inactive")
        )

    async def address_pools(self) -> tuple[Pool, ...]:
        """Return the pools of the engine's own networks, or none if they are unknown.

        They change only when it restarts.
        """
        if not self._pools:
            info = await self._get("/info", dict)
            try:
                self._pools = await reloads.engine_pools(info, self.path)
            except HostError as error:
                log.warning("engine.subnets.unreserved", reason=str(error))
        return self._pools

    async def networks(self) -> list[EngineNetwork]:
        return await self._get(
            "/networks", lambda listing: [_read_network(entry) for entry in listing]
        )

    async def create_network(self, network: Network, name: str) -> str:
        """Create Docker's copy of a swarm network and return the copy's ID."""
        request = _overlay_request(network) if is_overlay(network) else _local_request(network)
        request |= {"Name": name, "CheckDuplicate": True}
        created = await self.api.call(
            "POST", "/networks/create", request, timeout=CREATE_NETWORK_SECONDS
        )
        if created.get("Warning"):
            log.warning("engine.warning", network=name, text=created["Warning"])
        return str(created["Id"])

    async def connect(self, network: str, container_id: str, settings: Mapping[str, Any]) -> None:
        request = {"Container": container_id, "EndpointConfig": settings}
        await self.api.call("POST", f"/networks/{network}/connect", request)

    async def disconnect(self, network: str, container_id: str) -> None:
        request = {"Container": container_id, "Force": True}
        await self.api.call("POST", f"/networks/{network}/disconnect", request)

    async def disconnect_all(self, network_id: str) -> None:
        """Disconnect a network's containers, except those that the engine is busy with."""

        async def disconnect(container_id: str) -> None:
            request = partial(self.disconnect, network_id, container_id)
            await self.busy.unless_busy(container_id, request)

        await skipping_busy(disconnect, filter(None, (await self.endpoints(network_id)).values()))

    async def remove_network(self, network_id: str) -> None:
        await self.api.call("DELETE", f"/networks/{network_id}")


def _overlay_request(network: Network) -> dict[str, Any]:
    overlay = overlay_network(network)
    return {
        "Driver": NAME,
        "Internal": overlay.internal,
        "EnableIPv6": overlay.has_ipv6,
        "IPAM": {
            "Driver": NAME,
            "Options": {NETWORK_OPTION: network.id},
            "Config": [
                {"Subnet": str(subnet.cidr), "Gateway": str(subnet.gateway)}
                for subnet in overlay.subnets
            ],
        },
    }


def _local_request(network: Network) -> dict[str, Any]:
    """Build the Engine API request that creates a node-local network, such as a macvlan."""
    spec = network.spec
    request: dict[str, Any] = {
        "Driver": (network.driver_state or Driver()).name,
        "Internal": spec.internal,
    }
    if spec.network:  # Docker allows no other settings with ConfigFrom.
        return {**request, "ConfigFrom": {"Network": spec.network}}
    ipam = spec.ipam or IPAMOptions()
    allocator = ipam.driver or Driver()
    return {
        **request,
        "Options": dict((spec.driver_config or Driver()).options),
        "Labels": dict(spec.annotations.labels),
        "EnableIPv6": spec.ipv6_enabled,
        "IPAM": {
            "Driver": allocator.name or "default",
            "Options": dict(allocator.options),
            "Config": [
                {
                    "Subnet": config.subnet,
                    "IPRange": config.range,
                    "Gateway": config.gateway,
                    "AuxiliaryAddresses": dict(config.reserved),
                }
                for config in ipam.configs
            ],
        },
    }


def _read_version(version: Any) -> EngineVersion:
    return EngineVersion(
        api=tuple(map(int, version["ApiVersion"].split("."))),
        release=str(version.get("Version") or ""),
        podman="Podman Engine" in [part["Name"] for part in version.get("Components") or ()],
    )


def _created(network: Any) -> float:
    return datetime.fromisoformat(network["Created"]).timestamp()


def _read_network(network: Any) -> EngineNetwork:
    ipam = network["IPAM"]
    subnets = filter(None, (config.get("Subnet") for config in ipam.get("Config") or ()))
    return EngineNetwork(
        id=str(network["Id"]),
        name=str(network["Name"]),
        driver=str(network["Driver"]),
        swarm_id=str((ipam.get("Options") or {}).get(NETWORK_OPTION, "")),
        subnets=frozenset(ipaddress.ip_network(subnet, strict=False) for subnet in subnets),
        internal=bool(network.get("Internal")),
        capacity=sum(map(count_assignable, ipam.get("Config") or ())),
    )


def _read_inspected(container: Any) -> InspectedContainer:
    return cast("InspectedContainer", dict(container))


def _read_listed(container: ListedContainer, name: str) -> Container:
    labels = dict(container["Labels"] or {})
    is_new = container.get("State") == "created"
    return Container(id=str(container["Id"]), name=name, labels=labels, is_new=is_new)
