"""Carries the handshakes of encrypted links in gossip's direct messages.

Gossip tables are unsuitable, because they would send every pair's messages to every node.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Mapping
from ipaddress import ip_address

from agent.dataplane import Dataplane
from agent.dataplane.plan.esp_handshake import Announcement
from agent.dataplane.plan.esp_keys import NONCE_SIZE, is_public_key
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
    disconnected = exchange.send
    exchange.send = send
    try:
        await asyncio.Future[None]()
    finally:
        exchange.send = disconnected


def _members(networks: Iterable[LocalNetwork]) -> defaultdict[IPAddress, set[str]]:
    """Return the peers' gossip names by tunnel address. A rebooted host briefly has two."""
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
        outbound=announcement.from_initiator,
        key_id=announcement.key_id,
        value=announcement.nonce,
        peer_value=announcement.peer_nonce,
        spi=announcement.spi,
        public_key=announcement.public_key,
        can_wait=announcement.can_wait,
    ).SerializeToString()


def decode_untrusted(body: bytes) -> Announcement:
    """Decode an announcement. Raise WireError if it is malformed."""
    message = parse_untrusted(peer_pb2.EspAnnouncement, body)
    if len(message.value) != NONCE_SIZE or len(message.peer_value) not in {0, NONCE_SIZE}:
        raise WireError(f"the nonces of an announcement must have {NONCE_SIZE} bytes")
    if not {len(message.source), len(message.destination)} <= {4, 16}:
        raise WireError("an address of an announcement is malformed")
    if (message.outbound or message.public_key) and not is_public_key(message.public_key):
        raise WireError("the public key of an announcement is missing or invalid")
    return Announcement(
        source=ip_address(message.source),
        destination=ip_address(message.destination),
        from_initiator=message.outbound,
        key_id=message.key_id,
        nonce=message.value,
        peer_nonce=message.peer_value,
        spi=message.spi,
        public_key=message.public_key,
        can_wait=message.can_wait,
    )
