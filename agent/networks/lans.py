"""Shares the names of containers on the swarm's macvlan and ipvlan networks, called LANs here.

The engine connects these containers and chooses their addresses, so a LAN has no router and no peer
records. Only endpoint records are gossiped, under the swarm's ID of the network, as Docker does.

Source: libnetwork ``agent.go``, ``addServiceInfoToCluster``.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from pathlib import Path

import structlog

from agent.dns.names import NameTable
from agent.dns.records import name_record
from agent.gossip import Gossip
from agent.gossip.records import ENDPOINT_TABLE, decode_endpoint_untrusted
from agent.networks.announcements import Announcements
from agent.networks.attachment import Attachment
from agent.networks.files import CachedEntry, GossipCache, NetworkFiles
from agent.networks.records import endpoint_records
from swarm.errors import HostError, WireError
from swarm.model import Network

log = structlog.get_logger(component="networks")


def lan_files(run_dir: Path, *, tidy: bool = True) -> NetworkFiles:
    """Return the saved state of the LANs, which has the same layout as that of overlay networks."""
    return NetworkFiles(run_dir / "lans", tidy=tidy)


@dataclass(slots=True)
class Lan:
    """A macvlan or ipvlan network on this node. ``cache`` has the records of other nodes."""

    network: Network
    cache: GossipCache
    names: NameTable

    def put_entry(self, table: str, key: str, value: bytes, owner: str) -> None:
        if table == ENDPOINT_TABLE:
            self.cache.put(table, key, CachedEntry(value, owner))
            self.apply(key)

    def remove_entry(self, table: str, key: str) -> None:
        if table == ENDPOINT_TABLE:
            self.cache.remove(table, key)
            self.names.remove(self.network.id, key)

    def mark_stale(self, _table: str, key: str, **_: bool) -> None:
        self.apply(key, silent=True)

    def apply(self, key: str, *, silent: bool = False) -> None:
        """Put the names of a cached record into the name table."""
        try:
            record = decode_endpoint_untrusted(self.cache.entries[ENDPOINT_TABLE, key].value)
        except WireError as error:
            log.info("gossip.entry.rejected", network=self.network.id, key=key, reason=str(error))
            self.remove_entry(ENDPOINT_TABLE, key)
        else:
            self.names.put(self.network.id, key, name_record(record, None, silent=silent))


class Lans:
    """Publishes this node's names on its LANs. The endpoint exchange applies those of others.

    Attributes:
        by_id: the networks.
    """

    def __init__(self, names: NameTable, files: NetworkFiles) -> None:
        self.by_id: dict[str, Lan] = {}
        self._names = names
        self._files = files
        self._attachments: dict[str, Attachment] = {}
        self._announcements = Announcements()

    def restore(self) -> None:
        """Load what an earlier agent has saved."""
        for network in self._files.networks():
            lan = self._add(network)
            lan.cache.load()
            for _, key in tuple(lan.cache.entries):
                lan.apply(key)
        for attachment in self._files.attachments():
            if attachment.network_id in self.by_id:
                self._attachments[attachment.endpoint_id] = attachment
                self._announce(attachment)

    def set_gossip(self, gossip: Gossip | None) -> None:
        """Switch to a new gossip instance, and republish all names. None means stopped."""
        self._announcements.set_gossip(gossip)

    def attachments(self, container_id: str | None = None) -> list[Attachment]:
        """Return this node's endpoints on LANs, or those of one container."""
        endpoints = self._attachments.values()
        return [own for own in endpoints if container_id in {None, own.container_id}]

    def in_sandbox(self, sandbox: str) -> list[Attachment]:
        return [own for own in self._attachments.values() if own.sandbox == sandbox]

    def set_networks(self, networks: Collection[Network]) -> list[Attachment]:
        """Set the LANs that this node has, and return the endpoints that went with the others."""
        gone = self.by_id.keys() - {network.id for network in networks}
        removed = [own for own in self._attachments.values() if own.network_id in gone]
        for attachment in removed:
            self._remove(attachment)
        for network_id in gone:
            del self.by_id[network_id]
            self._names.remove_network(network_id)
            self._files.delete_network(network_id)
            self._announcements.leave(network_id)
        for network in networks:
            if network.id not in self.by_id:
                self._add(network)
                with contextlib.suppress(HostError):  # The next agent can also ask the engine.
                    self._files.prepare()
                    self._files.save_network(network)
        return removed

    def set_endpoints(self, container_id: str, attachments: Iterable[Attachment]) -> None:
        """Set all of a container's endpoints on LANs."""
        wanted = {own.endpoint_id: own for own in attachments if own.network_id in self.by_id}
        for attachment in self.attachments(container_id):
            after = wanted.get(attachment.endpoint_id)
            if after is None or endpoint_records(attachment).keys() - endpoint_records(after):
                self._remove(attachment)
        for endpoint_id, attachment in wanted.items():
            if self._attachments.get(endpoint_id) != attachment:
                self._attachments[endpoint_id] = attachment
                with contextlib.suppress(HostError):  # The next agent can also ask the engine.
                    self._files.save_attachment(attachment)
                self._announce(attachment)

    def _add(self, network: Network) -> Lan:
        lan = self.by_id[network.id] = Lan(
            network, self._files.gossip_cache(network.id), self._names
        )
        self._names.set_network(network.id, network.spec.annotations.name)
        self._publish(network.id)
        return lan

    def _announce(self, attachment: Attachment) -> None:
        for key, record in endpoint_records(attachment).items():
            self._names.put(attachment.network_id, _own(key), name_record(record, None))
        self._publish(attachment.network_id)

    def _remove(self, attachment: Attachment) -> None:
        del self._attachments[attachment.endpoint_id]
        self._files.delete_attachment(attachment.endpoint_id)
        for key in endpoint_records(attachment):
            self._names.remove(attachment.network_id, _own(key))
        self._publish(attachment.network_id)

    def _publish(self, network_id: str) -> None:
        entries = {}
        for attachment in self._attachments.values():
            if attachment.network_id == network_id:
                for key, record in endpoint_records(attachment).items():
                    entries[ENDPOINT_TABLE, key] = record.encode()
        self._announcements.set_entries(network_id, entries)


def _own(key: str) -> str:
    """Return the name table's key for a record of this node, which no other node's can replace."""
    return f"own {key}"
