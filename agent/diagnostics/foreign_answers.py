"""Answers a :class:`~swarm.reports.facts.ForeignQuestion` for the networks of this node."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import replace
from itertools import islice
from typing import Final

from agent.dataplane import Dataplane
from agent.dataplane.names import port_name
from agent.diagnostics import foreign, spoofing
from agent.diagnostics.foreign import Member, Use
from agent.networks import Attachment, LocalNetwork
from swarm.errors import SwarmError
from swarm.reports.facts import ForeignFacts, ForeignKind, ForeignUse
from swarm.settings.network_options import OPTIONS
from swarm.settings.router_settings import router_settings
from swarm.util.ip import IPAddress

MAX_USES: Final = 16
"""Maximum number of additions that are reported for one container on one network."""

MAX_NETWORK_USES: Final = 256
"""Maximum number of additions that a node reports for one network."""


class ForeignAnswers:
    """Reports what containers use beyond their own addresses. It does nothing until it is asked."""

    def __init__(self) -> None:
        self._counts: dict[str, spoofing.DropCount] = {}
        self._watching = asyncio.Lock()

    async def dropped(
        self, dataplane: Dataplane, networks: Collection[LocalNetwork], ids: Collection[str]
    ) -> tuple[ForeignFacts, ...]:
        """Report what the routers do not carry for the endpoints ``ids``, or for all if empty."""
        self._counts = {
            network.id: self._counts.get(network.id, spoofing.DropCount()) for network in networks
        }
        async with self._watching:  # A router can have only one temporary table.
            reports = await asyncio.gather(
                *(
                    self._examine(dataplane, network, attachments)
                    for network in networks
                    if (attachments := _running(network, ids))
                )
            )
        return tuple(
            report for report in reports if report.uses or report.dropped or report.macs_dropped
        )

    async def _examine(
        self, dataplane: Dataplane, network: LocalNetwork, attachments: list[Attachment]
    ) -> ForeignFacts:
        count = self._counts.get(network.id, spoofing.DropCount())
        recent = 0
        if network.overlay.l2:
            with contextlib.suppress(SwarmError):  # the network has just left this node
                counters = await dataplane.counters(network.id)
                recent = count.update(counters.macs_dropped, time.monotonic())
            return ForeignFacts(
                network_id=network.id, network=network.name, bridged=True, macs_dropped=recent
            )
        sources: dict[str, list[IPAddress]] = defaultdict(list)
        with contextlib.suppress(SwarmError):  # the network has just left this node
            total = await dataplane.run_in(network.id, spoofing.dropped)
            recent = count.update(total, time.monotonic())
            if recent or network.overlay.has_ipv6:  # The kernel does not count IPv6 drops.
                for port, ip in await _watch(dataplane, network.id):
                    sources[port].append(ip)

        def read(attachment: Attachment) -> Iterator[Use]:
            member = _member(attachment)
            uses = foreign.added(network.overlay, member)
            yield from uses
            known = {*member.ips, *(use.target for use in uses)}
            for ip in sources.get(port_name(attachment.endpoint_id), ()):
                if ip not in known:
                    yield Use(ForeignKind.SOURCE, ip)
            if recent and not (uses or sources) and foreign.has_other_sources(member):
                yield Use(ForeignKind.SUSPECT)

        return replace(await _report(network, attachments, read), dropped=recent)


async def locate(
    networks: Collection[LocalNetwork], ids: Collection[str], ip: IPAddress
) -> tuple[ForeignFacts, ...]:
    """Report how the endpoints ``ids`` send to an address, or if there are none, who has added it.

    Networks that play no part in that are left out.
    """
    reports = []
    for network in networks:
        if ids:
            reports += await _routes(network, _running(network, ids), ip)
        else:
            reports += await _holders(network, ip)
    return tuple(reports)


async def _routes(
    network: LocalNetwork, attachments: list[Attachment], ip: IPAddress
) -> list[ForeignFacts]:
    senders = []

    def read(attachment: Attachment) -> Iterator[Use]:
        is_carried, use = foreign.route_to(network.overlay, _member(attachment), ip)
        if is_carried:
            senders.append(attachment)
        if use is not None:
            yield use

    report = await _report(network, attachments, read)
    return [report] if senders else []


async def _holders(network: LocalNetwork, ip: IPAddress) -> list[ForeignFacts]:
    def read(attachment: Attachment) -> Iterator[Use]:
        uses = foreign.added(network.overlay, _member(attachment), routes=False)
        return (use for use in uses if use.target == ip)

    report = await _report(network, _running(network, ()), read)
    return [report] if report.uses else []


async def _watch(dataplane: Dataplane, network_id: str) -> list[tuple[str, IPAddress]]:
    try:
        await dataplane.run_in(network_id, spoofing.start)
        await asyncio.sleep(spoofing.WATCH_SECONDS)
    finally:
        seen = await asyncio.shield(dataplane.run_in(network_id, spoofing.finish))
    return seen


async def _report(
    network: LocalNetwork,
    attachments: list[Attachment],
    read: Callable[[Attachment], Iterable[Use]],
) -> ForeignFacts:
    """Call ``read`` for each container in a thread, and describe the results and the network."""

    def read_all() -> list[tuple[Attachment, Use]]:
        found = []
        for attachment in attachments:
            with contextlib.suppress(SwarmError):  # the container has just ended
                found += [(attachment, use) for use in islice(read(attachment), MAX_USES)]
        return found[:MAX_NETWORK_USES]

    found = await asyncio.to_thread(read_all) if attachments else []
    state = network.network.driver_state
    options = state.options if state else {}
    return ForeignFacts(
        network_id=network.id,
        network=network.name,
        bridged=network.overlay.l2,
        subnets=tuple(str(subnet.cidr) for subnet in network.overlay.subnets),
        options={key: value for key, value in options.items() if key in OPTIONS},
        router_settings=tuple(router_settings(options, network.network.spec.annotations.labels)),
        uses=tuple(_describe(network, attachment, use) for attachment, use in found),
    )


def _describe(network: LocalNetwork, attachment: Attachment, use: Use) -> ForeignUse:
    own = (ip for ip in attachment.ips if use.target is None or ip.version == use.target.version)
    return ForeignUse(
        kind=use.kind,
        container=attachment.container_name or attachment.container_id[:12],
        own_address=str(next(own, attachment.ips[0])),
        target="" if use.target is None else str(use.target),
        interface=use.interface,
        via="" if use.via is None else str(use.via),
        gateway=_lasting_name(attachment) if use.via is None else _name_at(network, use.via),
        via_service="" if use.via is None else _service_at(network, use.via),
    )


def _lasting_name(attachment: Attachment) -> str:
    service = attachment.service
    return service.service_name if service else attachment.container_name


def _name_at(network: LocalNetwork, ip: IPAddress) -> str:
    """Return the service or container that was given an address, or "" if none is known."""
    for attachment in network.attachments.values():
        if ip in attachment.ips:
            return _lasting_name(attachment)
    for key, endpoint in network.remote.by_key.items():
        if endpoint.ip == ip and (record := network.record(key)):
            return record.service_name or record.name
    return ""


def _service_at(network: LocalNetwork, ip: IPAddress) -> str:
    """Return the service that has a virtual address, or "" if none is known."""
    records = (endpoint.record for endpoint in network.endpoints.rows.values())
    return next((record.service_name for record in records if record.virtual_ip == str(ip)), "")


def _running(network: LocalNetwork, ids: Collection[str]) -> list[Attachment]:
    return [
        attachment
        for attachment in network.attachments.values()
        if attachment.netns and not attachment.waiting
        if not ids or attachment.endpoint_id in ids
    ]


def _member(attachment: Attachment) -> Member:
    return Member(
        netns=attachment.netns,
        interface=attachment.interface,
        ips=attachment.ips,
        names=attachment.names,
    )
