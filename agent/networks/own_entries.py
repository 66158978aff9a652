"""Derives this node's gossip entries on an overlay network from its endpoints and claims."""

from __future__ import annotations

from typing import NamedTuple

from agent.dataplane import Dataplane
from agent.gossip.records import ENDPOINT_TABLE, PEER_TABLE
from agent.networks.announcements import Entries
from agent.networks.attachment import Attachment, Exposure
from agent.networks.network import LocalNetwork
from agent.networks.records import endpoint_records, peer_records
from agent.networks.routes import CLAIM_TABLE
from swarm.util.ip import IPAddress


class _Source(NamedTuple):
    """Everything that an endpoint's entries depend on."""

    attachment: Attachment
    exposure: Exposure
    esp_in_udp: bool
    mtu_limit: int


class OwnEntries:
    """Computes the entries of one network. Only endpoints that have changed are encoded again.

    Load balancer addresses (``Node.attachments``) have no entries: service traffic keeps the
    client's address, so no packet is ever sent to them.
    """

    def __init__(self, network: LocalNetwork, vtep: IPAddress, dataplane: Dataplane) -> None:
        self._network = network
        self._vtep = vtep
        self._dataplane = dataplane
        self._encoded: dict[str, tuple[_Source, Entries]] = {}

    def current(self) -> Entries:
        network = self._network
        esp_in_udp = network.overlay.encrypted and self._dataplane.esp_in_udp
        mtu_limit = self._dataplane.mtu_limit(network.id) if network.overlay.l2 else 0
        earlier = self._encoded
        self._encoded = {}
        entries: dict[tuple[str, str], bytes] = {}
        for endpoint_id, attachment in network.attachments.items():
            source = _Source(attachment, network.exposure(endpoint_id), esp_in_udp, mtu_limit)
            known_source, encoded = earlier.get(endpoint_id, (None, {}))
            if source != known_source:
                encoded = self._encode(source)
            self._encoded[endpoint_id] = source, encoded
            entries.update(encoded)
        for key, claim in network.routes.own.items():
            entries[CLAIM_TABLE, key] = claim.encode()
        return entries

    def _encode(self, source: _Source) -> Entries:
        if source.exposure is Exposure.NONE:
            return {}
        locations = peer_records(
            source.attachment, self._vtep, esp_in_udp=source.esp_in_udp, mtu_limit=source.mtu_limit
        )
        entries = {(PEER_TABLE, key): record.encode() for key, record in locations.items()}
        for key, record in endpoint_records(source.attachment, source.exposure).items():
            entries[ENDPOINT_TABLE, key] = record.encode()
        return entries
