"""Makes the names of services resolve even if they have no tasks.

Proxies such as nginx refuse to start if a name is unknown.

Gossip knows a service only through its running tasks, so these names come from a manager. They are
saved, so that they also resolve while the agent restarts.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import grpc
import structlog
from google.protobuf.message import DecodeError

from agent.dns.names import NameRecord, NameTable
from agent.session.service import Session
from agent.watched import wait_for
from swarm.api.overswarm.v1 import networks_pb2 as pb
from swarm.api.overswarm.v1.networks_pb2_grpc import ServiceNamesStub
from swarm.errors import HostError, SwarmError
from swarm.util.files import replace_file

FIRST_LIST_SECONDS: Final = 1.0
"""How long the first container on a network waits for its service names."""

log = structlog.get_logger(component="networks")


class ServiceNames:
    """Keeps the service names of this node's networks in the name table."""

    def __init__(self, session: Session, names: NameTable, path: Path) -> None:
        self._session = session
        self._path = path
        self._names = names
        self._services: dict[str, dict[str, pb.ServiceName]] = {}  # by network and id
        self._changed = asyncio.Event()
        self._current = asyncio.Event()  # set while no list is expected
        self._current.set()
        self._following = False

    def add_network(self, network_id: str) -> None:
        self._services[network_id] = {}
        self._changed.set()
        if self._following:
            self._current.clear()

    def remove_network(self, network_id: str) -> None:
        self._services.pop(network_id, None)

    def restore(self) -> None:
        """Use the names that an earlier agent has saved for the networks that were added."""
        for service in saved(self._path):
            self._put(service)

    async def current(self) -> None:
        """Wait briefly for the service names of new networks, if a manager is connected."""
        await wait_for(self._current, FIRST_LIST_SECONDS)

    async def run(self) -> None:
        """Receive service names until cancelled. They are kept while no manager is reachable."""
        async with asyncio.TaskGroup() as group:
            while True:
                self._changed.clear()
                following = group.create_task(self._follow())
                await self._changed.wait()
                following.cancel()

    async def _follow(self) -> None:
        if self._services:
            await self._session.follow(self._read, self._ended)
        await self._session.active()
        self._following = True
        self._current.set()

    def _ended(self, _: SwarmError) -> None:
        self._following = False
        self._current.set()

    async def _read(self, channel: grpc.aio.Channel) -> None:
        request = pb.WatchServiceNamesRequest(network_ids=self._services)
        self._following = first = True
        async for message in ServiceNamesStub(channel).WatchServiceNames(request):
            if first:
                self._forget_all()
            for service in message.services:
                self._put(service)
            self._save()
            if first and not self._changed.is_set():
                self._current.set()
            first = False

    def _forget_all(self) -> None:
        for network_id, services in self._services.items():
            for service_id in tuple(services):
                self._put(pb.ServiceName(network_id=network_id, service_id=service_id))

    def _put(self, service: pb.ServiceName) -> None:
        services = self._services.get(service.network_id)
        if services is not None:
            services[service.service_id] = service
            if not (service.name or service.virtual_ips):
                del services[service.service_id]
            put(self._names, service)

    def _save(self) -> None:
        services = (service for known in self._services.values() for service in known.values())
        content = pb.WatchServiceNamesResponse(services=services).SerializeToString()
        with contextlib.suppress(HostError):  # The next agent can ask a manager.
            replace_file(self._path, content)


def saved(path: Path) -> Sequence[pb.ServiceName]:
    """Read the saved service names. The result is empty if the file is missing or corrupt."""
    try:
        return pb.WatchServiceNamesResponse.FromString(path.read_bytes()).services
    except (OSError, DecodeError):
        return ()


def put(names: NameTable, service: pb.ServiceName) -> None:
    """Add a service to a name table, or remove it if it has neither a name nor an address."""
    key = f"service {service.service_id}"
    names.remove(service.network_id, key)
    try:
        virtual_ips = tuple(map(ipaddress.ip_address, service.virtual_ips))
    except ValueError:
        log.info("service.name.rejected", service=service.service_id)
        return
    if service.name or virtual_ips:
        record = NameRecord(
            name="",
            addresses=(),
            service_name=service.name,
            service_id=service.service_id,
            virtual_ips=virtual_ips,
            aliases=tuple(service.aliases),
            disabled=True,  # A container or running service of this name takes precedence.
            idle=service.idle,
            stack=service.stack,
        )
        names.put(service.network_id, key, record)
