"""Derives this node's gossip entries on an overlay network from its endpoints and claims."""

from __future__ import annotations

from agent.dataplane import Dataplane
from agent.gossip.records import ENDPOINT_TABLE, PEER_TABLE
from agent.networks.announcements import Entries
from agent.networks.attachment import Exposure
from agent.networks.network import LocalNetwork
from agent.networks.records import endpoint_records, peer_records
from agent.networks.routes import CLAIM_TABLE
from swarm.util.ip import IPAddress


class OwnEntries:
    """Computes the entries of one network. It remembers them, to tell what a change replaces.

    Load balancer addresses (``Node.attachments``) have no entries: service traffic keeps the
    client's address, so no packet is ever sent to them.
    """

    def __init__(self, network: LocalNetwork, vtep: IPAddress, dataplane: Dataplane) -> None:
        self._network = network
        self._vtep = vtep
        self._dataplane = dataplane
        self._of_endpoints: dict[str, Entries] = {}
        self._of_claims: Entries = {}

    def current(self) -> Entries:
        """Compute all entries."""
        self._of_claims = self._encode_claims()
        self._of_endpoints = {}
        entries = dict(self._of_claims)
        for endpoint_id in self._network.attachments:
            if encoded := self._encode_endpoint(endpoint_id):
                self._of_endpoints[endpoint_id] = encoded
                entries.update(encoded)
        return entries

    def update(self, endpoint_id: str | None) -> tuple[Entries, Entries]:
        """Compute the entries of the claims and one endpoint. Return the old and the new ones."""
        before = dict(self._of_claims)
        self._of_claims = self._encode_claims()
        after = dict(self._of_claims)
        if endpoint_id is not None:
            before.update(self._of_endpoints.pop(endpoint_id, {}))
            if encoded := self._encode_endpoint(endpoint_id):
                self._of_endpoints[endpoint_id] = encoded
                after.update(encoded)
        return before, after

    def _encode_claims(self) -> Entries:
        claims = self._network.routes.own
        return {(CLAIM_TABLE, key): claim.encode() for key, claim in claims.items()}

    def _encode_endpoint(self, endpoint_id: str) -> Entries:
        network = self._network
        exposure = network.exposure(endpoint_id)
        if exposure is Exposure.NONE:
            return {}
        attachment = network.attachments[endpoint_id]
        locations = peer_records(
            attachment,
            self._vtep,
            esp_in_udp=network.overlay.encrypted and self._dataplane.esp_in_udp,
            mtu_limit=self._dataplane.mtu_limit(network.id) if network.overlay.l2 else 0,
        )
        entries = {(PEER_TABLE, key): record.encode() for key, record in locations.items()}
        for key, record in endpoint_records(attachment, exposure).items():
            entries[ENDPOINT_TABLE, key] = record.encode()
        return entries
