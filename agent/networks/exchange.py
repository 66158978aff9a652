"""The exchange of endpoint records with other nodes over gossip."""

from __future__ import annotations

import asyncio
from collections.abc import Container, Mapping
from dataclasses import dataclass
from typing import Final

import structlog

from agent.dataplane import Dataplane
from agent.gossip import LAN, ChangeKind, Gossip, TableChange
from agent.gossip.records import ENDPOINT_TABLE, PEER_TABLE
from agent.networks.attachment import Attachment
from agent.networks.network import LocalNetwork
from agent.networks.records import addresses_by_key, endpoint_records, peer_records
from agent.networks.routes import CLAIM_TABLE
from agent.supervision import RetryLoop
from swarm.util.ip import IPAddress

NAME_EXPIRY: Final = 5.0
"""Time for which the DNS names on a dead node stay in use, in seconds."""
PEER_EXPIRY: Final = LAN.tombstone_age
"""Time for which the endpoints on a dead node stay routed, in seconds."""
INGRESS_PEER_EXPIRY: Final = 60.0
"""Time for which a dead node's endpoints on the ingress network stay routed, in seconds.

All three periods start at the node's last reply to a liveness probe, but no entry is kept for
longer than ``PEER_EXPIRY`` after its death.

Its containers may still run, for example while its agent restarts. Gossip itself restores the
entries if the node returns within ``tombstone_age``. On the ingress network, clients that connected
through the dead node can connect through another one only after its endpoint has been removed.
"""

RETRY: Final = 1.0

log = structlog.get_logger(component="networks")


@dataclass(slots=True)
class _Kept:
    """A gossip entry that is retained although its node is dead.

    ``died`` and ``heard`` (the last reply to a liveness probe) are event loop times.
    """

    owner: str
    expiry: float
    died: float
    heard: float

    @property
    def deadline(self) -> float:
        return min(self.heard + self.expiry, self.died + PEER_EXPIRY)


class EndpointExchange:
    """Publishes this node's endpoints and applies the entries of other nodes.

    Load balancer addresses (``Node.attachments``) are not published, except on the ingress network:
    service traffic keeps the client's address, so no packet is ever sent to them.

    Attributes:
        gossip: None while gossip does not run.
    """

    def __init__(
        self, networks: Mapping[str, LocalNetwork], vtep: IPAddress, dataplane: Dataplane
    ) -> None:
        self.gossip: Gossip | None = None
        self._networks = networks
        self._vtep = vtep
        self._dataplane = dataplane
        self._removed: frozenset[str] = frozenset()
        """Addresses of nodes that are no longer in the cluster."""
        self._kept: dict[tuple[str, str, str], _Kept] = {}
        self.updates = RetryLoop("probing of silent nodes", "hosts.unasked", RETRY)

    # -- endpoints on this node ----------------------------------------------------------------

    def join(self, network_id: str) -> None:
        """Join a network in gossip. This must precede publishing anything on it."""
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
        network = self._networks.get(attachment.network_id)
        in_udp = network is not None and network.overlay.encrypted and self._dataplane.esp_in_udp
        for key, record in peer_records(attachment, self._vtep, esp_in_udp=in_udp).items():
            self.put(PEER_TABLE, attachment.network_id, key, record.encode())

    def publish(self, attachment: Attachment) -> None:
        """Publish an endpoint's location and names."""
        self.publish_location(attachment)
        for key, record in endpoint_records(attachment).items():
            self.put(ENDPOINT_TABLE, attachment.network_id, key, record.encode())

    def withdraw(self, attachment: Attachment) -> None:
        for table in (ENDPOINT_TABLE, PEER_TABLE):
            for key in addresses_by_key(attachment):
                self.delete(table, attachment.network_id, key)

    # -- entries of other nodes ----------------------------------------------------------------

    def entry_changed(self, change: TableChange) -> None:
        """Apply a changed gossip entry.

        A dead node's entries are retained for a while (see :data:`PEER_EXPIRY`).
        """
        network = self._networks.get(change.network)
        if network is None or (self.gossip is not None and change.owner == self.gossip.node_name):
            return
        entry = (change.network, change.table, change.key)
        self._kept.pop(entry, None)
        if change.kind is not ChangeKind.DELETE:
            network.put_entry(change.table, change.key, change.value, change.owner)
        elif self._may_return(change.owner):
            network.mark_stale(change.table, change.key)
            delay = NAME_EXPIRY
            if change.table in {PEER_TABLE, CLAIM_TABLE}:
                delay = INGRESS_PEER_EXPIRY if network.network.spec.ingress else PEER_EXPIRY
            now = asyncio.get_running_loop().time()
            self._kept[entry] = _Kept(change.owner, delay, now, now)
            self.updates.set()
        else:
            network.remove_entry(change.table, change.key)

    def drop_unconfirmed(
        self, network_id: str | None = None, owners: Container[str] | None = None
    ) -> None:
        """Delete entries that were read from disk and not received again.

        Args:
            network_id: if given, limits the deletion to this network.
            owners: if given, limits the deletion to entries of these gossip members.
        """
        for network in self._networks.values():
            if network_id not in {None, network.id}:
                continue
            for table, key in tuple(network.cache.unconfirmed):
                if owners is None or network.cache.entries[table, key].owner in owners:
                    log.info("gossip.entry.unconfirmed", network=network.id, table=table, key=key)
                    network.remove_entry(table, key)

    def nodes_removed(self, addresses: frozenset[str]) -> None:
        """Drop the entries of removed nodes, given the addresses of all recently removed ones."""
        self._removed = addresses
        self.updates.set()

    # -- entries of dead nodes -----------------------------------------------------------------

    async def check_dead_nodes(self) -> float | None:
        """Expire the entries of dead nodes, except while their hosts answer liveness probes.

        Return the number of seconds until the next check, or None if there are no such entries.
        """
        now = asyncio.get_running_loop().time
        self._expire(now())
        hosts = self._hosts()
        if not hosts:
            return min((kept.deadline - now() for kept in self._kept.values()), default=None)
        answering = await self._dataplane.answering(set(hosts.values()))  # takes a second
        for entry, vtep in hosts.items():
            if vtep in answering and entry in self._kept:
                self._kept[entry].heard = now()
        return 0

    def _hosts(self) -> dict[tuple[str, str, str], IPAddress]:
        """Return the tunnel address for each entry that a liveness probe could keep alive."""
        hosts = {}
        for (network_id, table, key), kept in self._kept.items():
            if kept.expiry < PEER_EXPIRY and self._may_return(kept.owner):
                remote = self._networks[network_id].remote
                peer = remote.by_key.get(key.partition("@")[0])  # a claim begins with its holder
                if peer is not None and remote.get(peer.ip) is peer:  # nobody else has its address
                    hosts[network_id, table, key] = peer.vtep
        return hosts

    def _expire(self, now: float) -> None:
        for (network_id, table, key), kept in tuple(self._kept.items()):
            network = self._networks.get(network_id)
            if network is None or kept.deadline <= now or self._host(kept.owner) in self._removed:
                del self._kept[network_id, table, key]
                if network is not None:
                    network.remove_entry(table, key)

    def _may_return(self, owner: str) -> bool:
        """Return whether a member is dead, and its node is still in the cluster."""
        host = self._host(owner)
        return host is not None and host not in self._removed

    def _host(self, owner: str) -> str | None:
        return None if self.gossip is None else self.gossip.failed_host(owner)
