"""The names of services that have no task. Proxies such as nginx refuse to start if a name is unknown.

Gossip knows a service only through its running tasks, so these names come from a manager.
"""

from __future__ import annotations

import asyncio
import ipaddress
from typing import Final

import grpc
import structlog

from agent.dns.names import NameRecord, NameTable
from agent.session.service import Session
from agent.watched import wait_for
from swarm.api.overswarm.v1 import networks_pb2 as pb
from swarm.api.overswarm.v1.networks_pb2_grpc import ServiceNamesStub
from swarm.errors import SwarmError

FIRST_LIST_SECONDS: Final = 1.0
"""How long the first container on a network waits for its service names."""

log = structlog.get_logger(component="networks")


class ServiceNames:
    """Keeps the service names of this node's networks in the name table."""

    def __init__(self, session: Session, names: NameTable) -> None:
        self._session = session
        self._names = names
        self._keys: dict[str, set[str]] = {}  # of the records, by network
        self._changed = asyncio.Event()
        self._current = asyncio.Event()  # nothing is on its way
        self._current.set()
        self._following = False

    def add_network(self, network_id: str) -> None:
        self._keys[network_id] = set()
        self._changed.set()
        if self._following:
            self._current.clear()

    def remove_network(self, network_id: str) -> None:
        self._keys.pop(network_id, None)

    async def current(self) -> None:
        """Wait briefly for the names of networks that were just added, if a manager is going to send them."""
        await wait_for(self._current, FIRST_LIST_SECONDS)

    async def run(self) -> None:
        """Follow the managers until cancelled. Names stay while none answers."""
        async with asyncio.TaskGroup() as group:
            while True:
                self._changed.clear()
                following = group.create_task(self._follow())
                await self._changed.wait()
                following.cancel()

    async def _follow(self) -> None:
        if self._keys:
            await self._session.follow(self._read, self._ended)
        await self._session.active()
        self._following = True
        self._current.set()

    def _ended(self, _: SwarmError) -> None:
        self._following = False
        self._current.set()

    async def _read(self, channel: grpc.aio.Channel) -> None:
        request = pb.WatchServiceNamesRequest(network_ids=self._keys)
        self._following = first = True
        async for message in ServiceNamesStub(channel).WatchServiceNames(request):
            if first:
                self._forget_all()
            for service in message.services:
                self._put(service)
            if first and not self._changed.is_set():
                self._current.set()
            first = False

    def _forget_all(self) -> None:
        for network_id, keys in self._keys.items():
            while keys:
                self._names.remove(network_id, keys.pop())

    def _put(self, service: pb.ServiceName) -> None:
        keys, key = self._keys.get(service.network_id), f"service {service.service_id}"
        if keys is None:
            return
        try:
            virtual_ips = tuple(map(ipaddress.ip_address, service.virtual_ips))
        except ValueError:
            log.info("service.name.rejected", service=service.service_id)
            virtual_ips = ()
        if not virtual_ips:
            keys.discard(key)
            self._names.remove(service.network_id, key)
            return
        keys.add(key)
        record = NameRecord(
            name="",
            addresses=(),
            service_name=service.name,
            service_id=service.service_id,
            virtual_ips=virtual_ips,
            aliases=tuple(service.aliases),
            disabled=True,  # a container or running service of the same name comes first
        )
        self._names.put(service.network_id, key, record)
