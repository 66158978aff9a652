"""Lists the tasks that this node has in its load balancer and its DNS."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator
from itertools import islice

from agent.linux.empty_namespaces import empty_namespaces
from agent.networks import LocalNetwork
from agent.networks.records import addresses_by_key
from swarm.reports.facts import MAX_ANNOUNCEMENTS, AnnouncementFacts, AnnouncementsQuestion


async def list_announcements(
    networks: Collection[LocalNetwork], question: AnnouncementsQuestion
) -> tuple[AnnouncementFacts, ...]:
    """Return up to ``MAX_ANNOUNCEMENTS`` endpoints of tasks, this node's own first."""
    tasks = (own for network in networks for own in network.attachments.values() if own.service)
    empty = await asyncio.to_thread(empty_namespaces, {own.netns for own in tasks})
    found = [facts for network in networks for facts in _announced(network, empty)]
    found.sort(key=lambda facts: not facts.is_local)
    wanted = (facts for facts in found if question.remote or facts.is_local)
    return tuple(islice(wanted, MAX_ANNOUNCEMENTS))


def _announced(network: LocalNetwork, empty: Collection[str]) -> Iterator[AnnouncementFacts]:
    """Yield a network's tasks. Those of absent nodes count only if no other task serves."""
    preferred = (row.record for row in network.endpoints.rows.values() if not row.is_fallback)
    served = {record.service_id for record in preferred if not record.service_disabled}
    ended: set[str] = set()
    for attachment in network.attachments.values():
        if attachment.netns in empty:
            ended.update(addresses_by_key(attachment))
    for key, endpoint in network.endpoints.rows.items():
        record = endpoint.record
        if not record.service_id or (endpoint.is_fallback and record.service_id in served):
            continue
        location = network.remote.by_key.get(key)
        yield AnnouncementFacts(
            network_id=network.id,
            name=record.name,
            service=record.service_name,
            address=record.endpoint_ip,
            is_backend=not record.service_disabled,
            is_local=endpoint.local,
            vtep="" if location is None else str(location.vtep),
            has_ended=key in ended,
        )
