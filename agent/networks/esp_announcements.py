"""Carries the announcements of encrypted links in gossip's direct messages.

As table entries, those of every pair would reach every node.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Mapping
from ipaddress import ip_address

from agent.dataplane import Dataplane
from agent.dataplane.plan.esp_keys import VALUE_SIZE
from agent.dataplane.plan.esp_link import Announcement
from agent.gossip import Gossip
from agent.gossip.records import parse_untrusted
from agent.networks.network import LocalNetwork
from swarm.api.networkdb import peer_pb2
from swarm.errors import WireError
from swarm.util.ip import IPAddress


async def carry(gossip: Gossip, networks: Mapping[str, LocalNetwork], dataplane: Dataplane) -> None:
    """Connect the data plane's key exchange to gossip, until cancelled."""

    def send(announcements: list[Announcement]) -> None:
        members = _members(networks.values())
        for announcement in announcements:
            for member in members[announcement.destination]:
                gossip.send_direct(member, encode(announcement))

    exchange = dataplane.key_exchange
    gossip.on_direct = lambda body: exchange.receive(decode_untrusted(body))
    disconnected, exchange.send = exchange.send, send
    try:
        await asyncio.Future[None]()
    finally:
        exchange.send = disconnected


def _members(networks: Iterable[LocalNetwork]) -> defaultdict[IPAddress, set[str]]:
    """Return the gossip names by tunnel address. After a reboot, a host has two for a while."""
    members = defaultdict[IPAddress, set[str]](set)
    for network in networks:
        if network.overlay.encrypted:
            for key, endpoint in network.remote.by_key.items():
                if endpoint.esp_in_udp:
                    members[endpoint.vtep].add(network.owner(key))
    return members


def encode(announcement: Announcement) -> bytes:
    return peer_pb2.EspAnnouncement(
        source=announcement.source.packed,
        destination=announcement.destination.packed,
        outbound=announcement.outbound,
        key_id=announcement.key_id,
        value=announcement.value,
        peer_value=announcement.peer_value,
        spi=announcement.spi,
    ).SerializeToString()


def decode_untrusted(body: bytes) -> Announcement:
    """Return an announcement; raise WireError if it is malformed."""
    message = parse_untrusted(peer_pb2.EspAnnouncement, body)
    if len(message.value) != VALUE_SIZE or len(message.peer_value) not in {0, VALUE_SIZE}:
        raise WireError(f"the values of an announcement must have {VALUE_SIZE} bytes")
    if not {len(message.source), len(message.destination)} <= {4, 16}:
        raise WireError("an address of an announcement is malformed")
    return Announcement(
        source=ip_address(message.source),
        destination=ip_address(message.destination),
        outbound=message.outbound,
        key_id=message.key_id,
        value=message.value,
        peer_value=message.peer_value,
        spi=message.spi,
    )
