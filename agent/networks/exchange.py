"""The exchange of endpoint records with other nodes over gossip."""

from __future__ import annotations

import asyncio
from collections.abc import Container, Mapping
from typing import Final

import structlog

from agent.gossip import LAN, ChangeKind, Gossip, MemberState, TableChange
from agent.gossip.records import ENDPOINT_TABLE, PEER_TABLE
from agent.networks.attachment import Attachment
from agent.networks.network import LocalNetwork
from agent.networks.records import addresses_by_key, endpoint_records, peer_records
from agent.networks.routes import CLAIM_TABLE
from swarm.ip import IPAddress

NAME_EXPIRY: Final = 5.0
PEER_EXPIRY: Final = LAN.tombstone_age
INGRESS_PEER_EXPIRY: Final = 60.0
"""Seconds for which the entries of a dead node are used: names, remote endpoints, and remote endpoints on the
ingress network.

Its containers may still run, for example while its agent restarts. Gossip itself restores the entries if the
node returns within ``tombstone_age``. On the ingress network, clients that connected through the dead node can
connect through another one only after its endpoint has been removed.
"""

log = structlog.get_logger(component="networks")


class EndpointExchange:
    """Publishes this node's endpoints and applies the entries of other nodes.

    Load balancer addresses (``Node.attachments``) are not published, except on the ingress network: service
    traffic keeps the client's address, so no packet is ever sent to them.

    Attributes:
        gossip: None while gossip does not run.
    """

    def __init__(self, networks: Mapping[str, LocalNetwork], vtep: IPAddress) -> None:
        self.gossip: Gossip | None = None
        self._networks = networks
        self._vtep = vtep
        self._removed: frozenset[str] = frozenset()
        """Addresses of nodes that are no longer in the cluster."""
        self._expiry: dict[tuple[str, str, str], asyncio.TimerHandle] = {}

    def close(self) -> None:
        for timer in self._expiry.values():
            timer.cancel()

    # -- endpoints on this node ----------------------------------------------------------------

    def join(self, network_id: str) -> None:
        """Receive a network's entries; needed before anything is published on it."""
        if self.gossip is not None:
            self.gossip.join_network(network_id)

    def leave(self, network_id: str) -> None:
        if self.gossip is not None:
            self.gossip.leave_network(network_id)

    def put(self, table: str, network_id: str, key: str, value: bytes) -> None:
        if self.gossip is not None:
            self.gossip.put(table, network_id, key, value)

    def delete(self, table: str, network_id: str, key: str) -> None:
        if self.gossip is not None:
            self.gossip.delete(table, network_id, key)

    def publish_location(self, attachment: Attachment) -> None:
        """Publish where an endpoint is, so that other nodes can already send packets to it."""
        for key, record in peer_records(attachment, self._vtep).items():
            self.put(PEER_TABLE, attachment.network_id, key, record.encode())

    def publish(self, attachment: Attachment) -> None:
        """Publish where an endpoint is and what it is called."""
        self.publish_location(attachment)
        for key, record in endpoint_records(attachment).items():
            self.put(ENDPOINT_TABLE, attachment.network_id, key, record.encode())

    def withdraw(self, attachment: Attachment) -> None:
        for table in (ENDPOINT_TABLE, PEER_TABLE):
            for key in addresses_by_key(attachment):
                self.delete(table, attachment.network_id, key)

    # -- entries of other nodes ----------------------------------------------------------------

    def entry_changed(self, change: TableChange) -> None:
        """Apply a changed entry. Those of a dead node are used for a while, see :data:`PEER_EXPIRY`."""
        network = self._networks.get(change.network)
        if network is None or (self.gossip is not None and change.owner == self.gossip.node_name):
            return
        entry = (change.network, change.table, change.key)
        if (timer := self._expiry.pop(entry, None)) is not None:
            timer.cancel()
        if change.kind is not ChangeKind.DELETE:
            network.put_entry(change.table, change.key, change.value, change.owner)
        elif self._is_dead(change.owner) and not self._is_removed(change.owner):
            network.mark_stale(change.table, change.key)
            delay = NAME_EXPIRY
            if change.table in {PEER_TABLE, CLAIM_TABLE}:
                delay = INGRESS_PEER_EXPIRY if network.network.spec.ingress else PEER_EXPIRY
            loop = asyncio.get_running_loop()
            self._expiry[entry] = loop.call_later(delay, self._expire, *entry)
        else:
            network.remove_entry(change.table, change.key)

    def drop_unconfirmed(
        self, network_id: str | None = None, owners: Container[str] | None = None
    ) -> None:
        """Delete entries that were read from disk and not received again.

        Args:
            network_id: only those of one network.
            owners: only those of some gossip members.
        """
        for network in self._networks.values():
            if network_id not in {None, network.id}:
                continue
            for table, key in tuple(network.cache.unconfirmed):
                if owners is None or network.cache.entries[table, key].owner in owners:
                    log.info("gossip.entry.unconfirmed", network=network.id, table=table, key=key)
                    network.remove_entry(table, key)

    def nodes_removed(self, addresses: frozenset[str]) -> None:
        """Drop the entries of dead nodes that will not return; ``addresses`` has all nodes removed lately."""
        self._removed = addresses
        for entry, timer in tuple(self._expiry.items()):
            network_id, table, key = entry
            network = self._networks.get(network_id)
            cached = None if network is None else network.cache.entries.get((table, key))
            if cached is not None and self._is_removed(cached.owner):
                timer.cancel()
                self._expire(*entry)

    def _is_dead(self, owner: str) -> bool:
        return self.gossip is not None and self.gossip.state_of(owner) is MemberState.DEAD

    def _is_removed(self, owner: str) -> bool:
        """Return whether a dead member's node was removed from the cluster."""
        if not self._removed or self.gossip is None:
            return False
        return any(
            each.name == owner and each.host in self._removed for each in self.gossip.members()
        )

    def _expire(self, network_id: str, table: str, key: str) -> None:
        del self._expiry[network_id, table, key]
        if (network := self._networks.get(network_id)) is not None:
            network.remove_entry(table, key)
