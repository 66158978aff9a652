"""Answers a :class:`~swarm.reports.traffic.TrafficQuestion` from what the node has recorded anyway.

Each failure is judged again when the doctor asks, so that a repair takes effect at once.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Iterator, Sequence
from dataclasses import replace
from itertools import islice
from typing import Final

from agent.diagnostics.unused_addresses import active_neighbours, last_mistake, unanswered
from agent.dns.resolvconf import copied_name_servers
from agent.engines.host import HostEngine
from agent.flows import FlowRecorder
from agent.networks import Attachment, LocalNetwork, Networks
from swarm.errors import SwarmError
from swarm.reports.traffic import (
    ContainerFailures,
    NameOwner,
    TrafficFacts,
    TrafficQuestion,
    UnusedAddress,
)
from swarm.util.disk import on_disk
from swarm.util.ip import IPAddress

MAX_NAMES: Final = 4096
"""Maximum number of failed names in an answer. The containers get equal shares."""

MAX_OWNERS: Final = 4096
"""Maximum number of containers and services whose names an answer lists."""

MAX_ADDRESSES: Final = 4
"""Maximum number of unused addresses that are examined for one container."""

MAX_TESTS: Final = 256
"""Maximum number of remembered connection tests of diagnostic commands."""

ENGINE_SECONDS: Final = 1.0
"""How long the engine has to name the servers that it forwards queries to."""


class TrafficAnswers:
    """Reports the failures of real traffic. It does nothing until it is asked."""

    def __init__(self) -> None:
        self._tests: deque[tuple[str, float, float]] = deque(maxlen=MAX_TESTS)

    @contextlib.asynccontextmanager
    async def testing(
        self, networks: Networks, flows: FlowRecorder | None, container_id: str
    ) -> AsyncIterator[None]:
        """Disregard a container's failed connections while a diagnostic command makes some."""
        async with contextlib.AsyncExitStack() as stack:
            if flows is not None:
                await stack.enter_async_context(flows.testing(networks.attachments(container_id)))
            start = time.monotonic()
            try:
                yield
            finally:
                self._tests.append((container_id, start, time.monotonic()))

    async def answer(
        self, networks: Networks, flows: FlowRecorder, engine: HostEngine, question: TrafficQuestion
    ) -> TrafficFacts:
        refusals = await flows.refusals()
        running: dict[str, list[Attachment]] = defaultdict(list)
        for own in networks.attachments():
            if own.is_identified and own.netns and not own.waiting:
                running[own.container_id].append(own)
        addresses = await self._unused_addresses(networks, running)
        lookups = networks.dns.failures()
        share = MAX_NAMES // max(len(lookups), 1)
        containers = []
        for key in lookups.keys() | addresses.keys():
            failures = lookups.get(key) or ContainerFailures(container_id=key)
            if key in running:
                first = running[key][0]
                failures = replace(
                    failures,
                    container=first.container_name,
                    service=first.service.service_name if first.service else "",
                    network_ids=tuple(own.network_id for own in running[key]),
                    addresses=tuple(addresses.get(key, ())),
                )
                if failures.outage and not failures.outage.servers and _is_internal(networks, key):
                    failures = replace(failures, outage=None)  # The engine forwards nothing.
            elif not failures.has_ended:
                continue
            containers.append(replace(failures, names=failures.names[:share]))
        named = await asyncio.gather(*(_with_name_servers(engine, it) for it in containers))
        owners = dict.fromkeys(_owners(networks, all_names=question.all_names))
        return TrafficFacts(
            refusals=refusals, containers=tuple(named), owners=tuple(islice(owners, MAX_OWNERS))
        )

    async def _unused_addresses(
        self, networks: Networks, running: dict[str, list[Attachment]]
    ) -> dict[str, list[UnusedAddress]]:
        paths = {key: attachments[0].netns for key, attachments in running.items()}
        neighbours = await asyncio.to_thread(
            lambda: {key: active_neighbours(path) for key, path in paths.items()}
        )
        found = defaultdict(list)
        for key, attachments in running.items():
            unused = dict(islice(_unused(networks, attachments, neighbours[key]), MAX_ADDRESSES))
            if not unused:
                continue
            handshakes = await asyncio.to_thread(unanswered, paths[key], unused.keys())
            tests = [(start, end) for tested, start, end in self._tests if tested == key]
            for ip, network in unused.items():
                departure = networks.dns.names.former_addresses.get(network.id, ip)
                own = (handshake for handshake in handshakes if handshake.address == ip)
                if last := last_mistake(own, departure, tests):
                    address = UnusedAddress(
                        address=str(ip),
                        port=last.port,
                        network=network.name,
                        age=time.monotonic() - last.time,
                        former_owner=departure.owner if departure else "",
                        service=networks.dns.names.service_at(network.id, ip),
                    )
                    found[key].append(address)
        return found


def _unused(
    networks: Networks, attachments: Sequence[Attachment], addresses: Sequence[IPAddress]
) -> Iterator[tuple[IPAddress, LocalNetwork]]:
    """Yield the addresses on a container's networks that lead to no container or gateway."""
    names = networks.dns.names
    for attachment in attachments:
        network = networks.local.by_id.get(attachment.network_id)
        if network is None or network.network.spec.ingress:
            continue
        for ip in addresses:
            subnet = network.overlay.subnet_of(ip)
            if subnet is None or ip == subnet.gateway or network.endpoints.member(ip):
                continue
            if names.service_at(network.id, ip):
                is_used = ip in networks.local.balancer.vips(network.id)
            else:
                is_used = bool(names.reverse([network.id], ip))
            if not is_used:
                yield ip, network


def _is_internal(networks: Networks, container_id: str) -> bool:
    specs = (networks.network_of(own).network.spec for own in networks.attachments(container_id))
    return all(spec.internal or spec.ingress for spec in specs)


def _owners(networks: Networks, *, all_names: bool) -> Iterator[NameOwner]:
    for network in networks.in_use():
        if network.network.spec.ingress:
            continue
        for key, endpoint in network.endpoints.rows.items():
            record = endpoint.record
            if not all_names and (record.service_id or key not in network.attachments):
                continue
            names = (record.name, *record.task_aliases)
            if record.service_id:
                names = (record.service_name, *record.aliases)
            yield NameOwner(
                owner=names[0], network_id=network.id, network=network.name, names=names
            )


async def _with_name_servers(engine: HostEngine, failures: ContainerFailures) -> ContainerFailures:
    """Name the servers of an outage, if the container's queries go through its engine."""
    outage = failures.outage
    if outage is None or outage.servers:
        return failures
    with contextlib.suppress(SwarmError, TimeoutError, LookupError):
        async with asyncio.timeout(ENGINE_SECONDS):
            container = await engine.call("GET", f"/containers/{failures.container_id}/json")
            servers = container["HostConfig"]["Dns"]
            if not servers and engine.last is not None:
                servers = await engine.last.name_servers()
            servers = servers or await on_disk(copied_name_servers)
        return replace(failures, outage=replace(outage, servers=tuple(servers)))
    return failures
