"""Shares the names of containers on the swarm's macvlan and ipvlan networks, called LANs here.

The engine connects these containers and chooses their addresses, so a LAN has no router and no peer
records. Only endpoint records are gossiped, under the swarm's ID of the network, as Docker does.

Source: libnetwork ``agent.go``, ``addServiceInfoToCluster``.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from ipaddress import ip_address
from pathlib import Path
from typing import Final

import structlog

from agent.dataplane import Dataplane
from agent.dns.names import NameTable
from agent.dns.records import name_record
from agent.gossip import ChangeKind, Gossip, TableChange
from agent.gossip.records import ENDPOINT_TABLE, decode_endpoint_untrusted
from agent.networks.absent_peers import AbsentPeer
from agent.networks.attachment import Attachment
from agent.networks.files import CachedEntry, GossipCache, NetworkFiles
from agent.networks.records import endpoint_records
from agent.supervision import RetryLoop
from swarm.errors import HostError, WireError
from swarm.model import Network
from swarm.presence import MEANINGS

CONFIRM_SECONDS: Final = 60.0
"""Seconds of gossip after which the records that an earlier agent saved must have arrived again."""

RETRY: Final = 1.0

log = structlog.get_logger(component="networks")


def lan_files(run_dir: Path, *, tidy: bool = True) -> NetworkFiles:
    """Return the saved state of the LANs, which has the same layout as that of overlay networks."""
    return NetworkFiles(run_dir / "lans", tidy=tidy)


@dataclass(slots=True)
class Lan:
    """A macvlan or ipvlan network on this node.

    Attributes:
        cache: the records of other nodes.
        silent: the keys of those records whose node gossip has lost.
    """

    network: Network
    cache: GossipCache
    silent: set[str] = field(default_factory=set)


class Lans:
    """Keeps the names on this node's LANs in the name table, and publishes its own.

    Attributes:
        by_id: the networks.
    """

    def __init__(self, names: NameTable, files: NetworkFiles) -> None:
        self.by_id: dict[str, Lan] = {}
        self._names = names
        self._files = files
        self._attachments: dict[str, Attachment] = {}
        self._gossip: Gossip | None = None
        self._confirm_at: float | None = None
        self._absent: dict[str, AbsentPeer] = {}  # by gossip name
        self._updates = RetryLoop("names of silent nodes", "lans.unasked", RETRY)

    def restore(self) -> None:
        """Load what an earlier agent has saved."""
        for network in self._files.networks():
            lan = self._add(network)
            lan.cache.load()
            for _, key in tuple(lan.cache.entries):
                self._apply(lan, key)
        for attachment in self._files.attachments():
            if attachment.network_id in self.by_id:
                self._attachments[attachment.endpoint_id] = attachment
                self._announce(attachment)

    def set_gossip(self, gossip: Gossip | None) -> None:
        """Switch to a new gossip instance, and republish all names. None means stopped."""
        self._gossip = gossip
        if gossip is None:
            return
        for network_id in self.by_id:
            gossip.join_network(network_id)
        for attachment in self._attachments.values():
            self._announce(attachment)
        if any(lan.cache.unconfirmed for lan in self.by_id.values()):
            self._confirm_at = asyncio.get_running_loop().time() + CONFIRM_SECONDS
            self._updates.set()

    # -- this node -------------------------------------------------------------------------------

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
            if self._gossip is not None:
                self._gossip.leave_network(network_id)
        for network in networks:
            if network.id not in self.by_id:
                self._add(network)
                with contextlib.suppress(HostError):  # the next agent asks the engine, too
                    self._files.prepare()
                    self._files.save_network(network)
                if self._gossip is not None:
                    self._gossip.join_network(network.id)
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
                with contextlib.suppress(HostError):  # the next agent asks the engine, too
                    self._files.save_attachment(attachment)
                self._announce(attachment)

    def _add(self, network: Network) -> Lan:
        lan = self.by_id[network.id] = Lan(network, self._files.gossip_cache(network.id))
        self._names.set_network(network.id, network.spec.annotations.name)
        return lan

    def _announce(self, attachment: Attachment) -> None:
        for key, record in endpoint_records(attachment).items():
            self._names.put(attachment.network_id, _own(key), name_record(record, None))
            if self._gossip is not None:
                self._gossip.put(ENDPOINT_TABLE, attachment.network_id, key, record.encode())

    def _remove(self, attachment: Attachment) -> None:
        del self._attachments[attachment.endpoint_id]
        self._files.delete_attachment(attachment.endpoint_id)
        for key in endpoint_records(attachment):
            self._names.remove(attachment.network_id, _own(key))
            if self._gossip is not None:
                self._gossip.delete(ENDPOINT_TABLE, attachment.network_id, key)

    # -- other nodes -----------------------------------------------------------------------------

    def entry_changed(self, change: TableChange) -> None:
        """Apply a changed gossip entry.

        If gossip has lost its node, it stays in use for as long as the node's presence allows.
        """
        gossip = self._gossip
        if change.table != ENDPOINT_TABLE or gossip is None or change.owner == gossip.node_name:
            return
        lan = self.by_id[change.network]
        if change.kind is not ChangeKind.DELETE:
            lan.cache.put(ENDPOINT_TABLE, change.key, CachedEntry(change.value, change.owner))
            lan.silent.discard(change.key)
            self._apply(lan, change.key)
        elif gossip.failed_host(change.owner) and (change.table, change.key) in lan.cache.entries:
            now = asyncio.get_running_loop().time()
            self._absent[change.owner] = AbsentPeer(lost_at=now, heard_at=now)
            lan.silent.add(change.key)
            self._apply(lan, change.key)
            self._updates.set()
        else:
            self._discard(lan, change.key)

    def _apply(self, lan: Lan, key: str) -> None:
        try:
            record = decode_endpoint_untrusted(lan.cache.entries[ENDPOINT_TABLE, key].value)
        except WireError as error:
            log.info("gossip.entry.rejected", network=lan.network.id, key=key, reason=str(error))
            self._discard(lan, key)
        else:
            names = name_record(record, None, silent=key in lan.silent)
            self._names.put(lan.network.id, key, names)

    def _discard(self, lan: Lan, key: str) -> None:
        lan.cache.remove(ENDPOINT_TABLE, key)
        lan.silent.discard(key)
        self._names.remove(lan.network.id, key)

    async def run(self, dataplane: Dataplane) -> None:
        """Drop the records that are no longer true, until cancelled."""
        await self._updates.run(lambda: self._check(dataplane))

    async def _check(self, dataplane: Dataplane) -> float | None:
        """Probe the hosts of absent nodes, and return the seconds until the next check, if any."""
        now = asyncio.get_running_loop().time
        self._expire(now())
        if not self._absent:
            return None if self._confirm_at is None else self._confirm_at - now()
        hosts = {}
        for owner in self._absent:
            if host := self._gossip and self._gossip.failed_host(owner):
                hosts[owner] = ip_address(host)
        answering = await dataplane.answering(set(hosts.values()))  # takes a second
        for owner, address in hosts.items():
            if address in answering:
                self._absent[owner].heard_at = now()
        return 0

    def _expire(self, now: float) -> None:
        if self._confirm_at is not None and self._confirm_at <= now:
            self._confirm_at = None
            for lan in self.by_id.values():
                for _, key in tuple(lan.cache.unconfirmed):
                    self._discard(lan, key)
        for peer in self._absent.values():
            peer.expire(now)
        awaited = {}
        for lan in self.by_id.values():
            for key in tuple(lan.silent):
                owner = lan.cache.entries[ENDPOINT_TABLE, key].owner
                absent = self._absent.get(owner)
                if absent is not None and MEANINGS[absent.presence].has_names:
                    awaited[owner] = absent
                else:
                    self._discard(lan, key)
        self._absent = awaited


def _own(key: str) -> str:
    """Return the name table's key for a record of this node, which no other node's can replace."""
    return f"own {key}"
