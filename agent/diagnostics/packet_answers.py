"""Answers the queries with which the doctor sends test packets and follows them."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from pathlib import Path

from agent.dataplane.names import router_name
from agent.diagnostics import packet_format, packet_sender
from agent.diagnostics.processes import Processes
from agent.diagnostics.survey import ingress_id
from agent.diagnostics.watches import Watches
from agent.networks import Networks
from swarm.errors import InvalidArgumentError
from swarm.reports.packets import (
    Namespace,
    ReplyFacts,
    SendQuestion,
    WatchFacts,
    WatchQuestion,
    WatchStep,
)


class PacketAnswers:
    """Finds the namespaces that these queries name, and passes the queries on."""

    def __init__(self) -> None:
        self.watches = Watches()

    async def send(self, networks: Networks, question: SendQuestion) -> tuple[ReplyFacts, ...]:
        senders = {packet.container_id for packet in question.packets}
        return await packet_sender.send(question, await _containers(networks, senders))

    async def watch(self, networks: Networks, run_dir: Path, question: WatchQuestion) -> WatchFacts:
        if question.run != packet_format.run_of(question.run):
            raise InvalidArgumentError(f"{question.run} is not the number of a run")
        if question.step == WatchStep.READ:
            return await self.watches.read(question.run)
        if question.step == WatchStep.STOP:
            if closed := self.watches.stop(question.run):
                await asyncio.shield(closed)
            return WatchFacts()
        if question.step != WatchStep.START:
            raise InvalidArgumentError(f"unknown step {question.step[:20]!r}")
        paths = {Namespace(): ""}
        for network_id in networks.local.by_id:
            router = run_dir / "netns" / router_name(network_id)
            paths[Namespace(network_id=network_id)] = str(router)
        wanted = {watched.namespace.container_id for watched in question.namespaces}
        for container_id, path in (await _containers(networks, wanted)).items():
            paths[Namespace(container_id=container_id)] = path
        return await self.watches.start(question, paths, ingress_id(networks))


async def _containers(networks: Networks, container_ids: Collection[str]) -> dict[str, str]:
    """Return the paths of the containers' network namespaces, by ID. Ended ones are missing."""
    paths = {}
    for container_id in filter(None, container_ids):
        for attachment in networks.attachments(container_id):
            if attachment.netns and not attachment.waiting:
                paths[container_id] = attachment.netns
    if unattached := set(filter(None, container_ids)) - paths.keys():
        paths |= await asyncio.to_thread(lambda: Processes().namespaces_of(unattached))
    return paths
