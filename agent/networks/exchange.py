"""Applies the gossip entries of other nodes to this node's networks."""

from __future__ import annotations

import asyncio
from collections.abc import Container, Mapping
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Final, TypeAlias

import structlog

from agent.dataplane import Dataplane
from agent.gossip import ChangeKind, Gossip, TableChange
from agent.gossip.records import ENDPOINT_TABLE, PEER_TABLE, decode_endpoint_untrusted, task_id_of
from agent.lifecycle.supervision import RetryLoop
from agent.networks.absent_peers import GONE_AFTER, AbsentPeer
from agent.networks.lans import Lan
from agent.networks.network import LocalNetwork
from agent.networks.routes import CLAIM_TABLE
from agent.session.service import Session
from swarm.errors import WireError
from swarm.presence import MEANINGS, LiveTasks, Meaning, Presence
from swarm.timing import RETURN_HOLD
from swarm.util.ip import IPAddress

_Entry: TypeAlias = tuple[str, str, str]
"""Identifies a gossip entry by network ID, table and key."""

RETRY: Final = 1.0
DOWN_PAUSE: Final = 5.0
"""Pause between probes, in seconds, while all absent nodes are down."""

log = structlog.get_logger(component="networks")


@dataclass(slots=True)
class _Kept:
    """An entry of an absent node. It is withdrawn from its network while the host is silent."""

    value: bytes
    owner: str
    vtep: IPAddress | None
    is_withdrawn: bool = False
    is_restarting: bool = True


class EndpointExchange:
    """Applies the entries of other nodes, also while those are absent or have just returned.

    Attributes:
        gossip: None while gossip does not run.
    """

    def __init__(
        self,
        networks: Mapping[str, LocalNetwork],
        dataplane: Dataplane,
        lans: Mapping[str, Lan],
    ) -> None:
        self.gossip: Gossip | None = None
        self._networks = networks
        self._lans = lans
        self._dataplane = dataplane
        self._removed: frozenset[str] = frozenset()
        """Addresses of nodes that are no longer in the cluster."""
        self._live_tasks = LiveTasks()
        self._unconfirmed_services: Container[str] = ()
        self._unlisted: dict[_Entry, float] = {}
        """The entries that the leader's list has withdrawn, with the time of that.

        This outlasts the list, which ends before the node is back in gossip.
        """
        self._kept: dict[_Entry, _Kept] = {}
        self._absent: dict[str, AbsentPeer] = {}
        """The presence of the absent nodes whose entries are kept."""
        self._held: dict[_Entry, float] = {}
        """The entries of nodes that have just returned, with the time at which their hold ends."""
        self.updates = RetryLoop("probing of silent nodes", "hosts.unasked", RETRY)

    def entry_changed(self, change: TableChange) -> None:
        """Apply a changed gossip entry.

        The entries of a node that gossip has lost are kept for as long as its presence allows.
        When it returns, gossip shows what it had said before, which may be outdated. So its
        backends remain a fallback until it has had time to withdraw them.
        """
        network = self._find(change.network)
        if network is None or (self.gossip is not None and change.owner == self.gossip.node_name):
            return
        entry = (change.network, change.table, change.key)
        kept = self._kept.pop(entry, None)
        self._held.pop(entry, None)
        if change.kind is not ChangeKind.DELETE:
            if entry in self._unlisted:
                self._release_later(change, withheld_from=network)
            elif change.table == ENDPOINT_TABLE and _is_from_before_absence(network, change):
                self._hold(network, change, is_restarting=kept is not None and kept.is_restarting)
            else:
                network.put_entry(change.table, change.key, change.value, change.owner)
        elif self._may_return(change.owner):
            self._keep(network, change.table, change.key, change.owner)
        else:
            network.remove_entry(change.table, change.key)

    def demote_unconfirmed(self, network_id: str, owners: Container[str]) -> None:
        """Make a fallback of each backend of ``owners`` that is only known from disk."""
        network = self._find(network_id)
        if network is None:
            return
        for table, key in tuple(network.cache.unconfirmed - network.cache.silent.keys()):
            if table == ENDPOINT_TABLE and network.cache.entries[table, key].owner in owners:
                network.mark_stale(table, key, restarting=True)

    def drop_unconfirmed(
        self, network_id: str | None = None, owners: Container[str] | None = None
    ) -> None:
        """Deal with entries that were read from disk and not received again.

        They are deleted if their node is alive or has left. Otherwise its daemon may only be
        stopped, so it is treated like a node that gossip has just lost.

        Args:
            network_id: if given, limits the deletion to this network.
            owners: if given, limits the deletion to entries of these gossip members.
        """
        for known_id in (*self._networks, *self._lans):
            network = self._find(known_id)
            if network is None or network_id not in {None, known_id}:
                continue
            for table, key in tuple(network.cache.unconfirmed):
                owner = network.cache.entries[table, key].owner
                if owners is not None and owner not in owners:
                    continue
                if self._is_unheard_of(owner) or self._may_return(owner):
                    self._keep(network, table, key, owner)
                else:
                    log.info("gossip.entry.unconfirmed", network=known_id, table=table, key=key)
                    self._kept.pop((known_id, table, key), None)
                    network.remove_entry(table, key)

    def nodes_removed(self, addresses: frozenset[str]) -> None:
        """Drop the entries of removed nodes, given the addresses of all recently removed ones."""
        self._removed = addresses
        self.updates.set()

    async def follow_live_tasks(self, session: Session) -> None:
        """Withdraw the tasks of absent nodes that the leader's list omits, until cancelled."""
        async for live_tasks, services in session.changes.values(
            lambda: (session.live_tasks, session.unconfirmed_services)
        ):
            self._live_tasks = live_tasks
            self._unconfirmed_services = services
            oldest = asyncio.get_running_loop().time() - GONE_AFTER
            self._unlisted = {entry: at for entry, at in self._unlisted.items() if at > oldest}
            if live_tasks.addresses:
                for entry, kept in (self._saved_entries() | self._kept).items():
                    self._check_listed(entry, kept)

    def _saved_entries(self) -> dict[_Entry, _Kept]:
        """Return the entries of overlay networks that are only known from disk."""
        entries = {}
        for network_id, network in self._networks.items():
            for table, key in sorted(network.cache.unconfirmed):
                entry = (network_id, table, key)
                cached = network.cache.entries[table, key]
                entries[entry] = _Kept(cached.value, cached.owner, self._vtep_of(entry))
        return entries

    def _check_listed(self, entry: _Entry, kept: _Kept) -> None:
        """Withdraw a task's names if it is not listed. Its route stays for open connections."""
        network_id, table, key = entry
        host = self._failed_host(kept.owner) or str(kept.vtep)
        if table != ENDPOINT_TABLE or host not in self._live_tasks.addresses:
            return
        try:
            record = decode_endpoint_untrusted(kept.value)
        except WireError:
            return  # It is not in use.
        task_id = task_id_of(record)
        # Managers that were restored from a backup do not know the newer tasks.
        is_known = task_id and record.service_id not in self._unconfirmed_services
        if is_known and task_id not in self._live_tasks.task_ids:
            log.info("endpoint.unlisted", network=network_id, container=record.name)
            self._kept.pop(entry, None)
            self._unlisted[entry] = asyncio.get_running_loop().time()
            if network := self._find(network_id):
                network.remove_entry(table, key)

    def _find(self, network_id: str) -> LocalNetwork | Lan | None:
        return self._networks.get(network_id) or self._lans.get(network_id)

    def _hold(
        self, network: LocalNetwork | Lan, change: TableChange, *, is_restarting: bool
    ) -> None:
        network.put_entry(change.table, change.key, change.value, change.owner)
        if (change.table, change.key) in network.cache.entries:
            network.mark_stale(change.table, change.key, restarting=is_restarting)
        self._release_later(change)

    def _release_later(
        self, change: TableChange, withheld_from: LocalNetwork | Lan | None = None
    ) -> None:
        """Use an entry fully after the hold. Until then, it is a fallback, or is withheld."""
        ends_at = asyncio.get_running_loop().time() + RETURN_HOLD
        self._held[change.network, change.table, change.key] = ends_at
        asyncio.get_running_loop().call_at(ends_at, self._release, change, ends_at, withheld_from)

    def _release(
        self, change: TableChange, ends_at: float, withheld_from: LocalNetwork | Lan | None
    ) -> None:
        entry = (change.network, change.table, change.key)
        if self._held.get(entry) != ends_at:
            return
        if self.gossip is not None and self.gossip.suspects(change.owner):
            # It may have stopped again before it could withdraw this.
            self._release_later(change, withheld_from)
            return
        del self._held[entry]
        self._unlisted.pop(entry, None)
        network = self._find(change.network)
        if network is None:
            return
        if network is withheld_from or (change.table, change.key) in network.cache.entries:
            network.put_entry(change.table, change.key, change.value, change.owner)

    def _keep(self, network: LocalNetwork | Lan, table: str, key: str, owner: str) -> None:
        cached = network.cache.entries.get((table, key))
        if cached is None:
            return
        entry = (network.network.id, table, key)
        self._kept[entry] = _Kept(cached.value, owner, self._vtep_of(entry))
        network.mark_stale(table, key, restarting=True)
        self._check_listed(entry, self._kept[entry])
        now = asyncio.get_running_loop().time()
        self._absent[owner] = AbsentPeer(lost_at=now, heard_at=now)
        self.updates.set()

    async def check_absent_nodes(self) -> float | None:
        """Probe the hosts of absent nodes, and withdraw or restore their entries accordingly.

        Return the number of seconds until the next check, or None if there are no such entries.
        """
        now = asyncio.get_running_loop().time
        hosts = self._review(now())
        if not hosts:
            return min((peer.deadline - now() for peer in self._absent.values()), default=None)
        answering = await self._dataplane.answering(set(hosts.values()))  # takes a second
        for owner, vtep in hosts.items():
            if vtep in answering:
                self._absent[owner].hear(now())
        are_down = all(peer.presence is Presence.DOWN for peer in self._absent.values())
        return DOWN_PAUSE if are_down else 0

    def _review(self, now: float) -> dict[str, IPAddress]:
        """Apply each node's presence, and return the addresses of the hosts that may return."""
        vteps = {kept.owner: kept.vtep for kept in self._kept.values() if kept.vtep}
        hosts = {}
        for owner, peer in self._absent.items():
            failed_host = self._failed_host(owner)
            vtep = vteps.get(owner) or (ip_address(failed_host) if failed_host else None)
            if (failed_host or str(vtep)) in self._removed:
                peer.remove()
            peer.expire(now)
            if vtep and peer.presence is not Presence.GONE and self._is_awaited(owner, vtep):
                hosts[owner] = vtep
        # Locations come first, because names are only usable with them.
        for entry in sorted(self._kept, key=lambda entry: entry[1] != PEER_TABLE):
            kept = self._kept[entry]
            peer = self._absent[kept.owner]
            self._apply(entry, kept, peer, now)
            may_recover = kept.owner in hosts and peer.presence is not Presence.STOPPED
            if kept.is_withdrawn and not may_recover:
                del self._kept[entry]
        self._absent = {kept.owner: self._absent[kept.owner] for kept in self._kept.values()}
        return {owner: vtep for owner, vtep in hosts.items() if owner in self._absent}

    def _apply(self, entry: _Entry, kept: _Kept, peer: AbsentPeer, now: float) -> None:
        network_id, table, key = entry
        network = self._find(network_id)
        if network is None or not self._is_usable(entry, MEANINGS[peer.presence]):
            if network is not None and not kept.is_withdrawn:
                network.remove_entry(table, key)
            kept.is_withdrawn = True
        elif kept.is_withdrawn or kept.is_restarting != peer.is_restarting(now):
            if kept.is_withdrawn:
                network.put_entry(table, key, kept.value, kept.owner)
            kept.is_withdrawn = False
            kept.is_restarting = peer.is_restarting(now)
            if (table, key) in network.cache.entries:  # unless this node has left it meanwhile
                network.mark_stale(table, key, restarting=kept.is_restarting)

    def _is_usable(self, entry: _Entry, meaning: Meaning) -> bool:
        network_id, table, _ = entry
        if network_id in self._lans:
            return meaning.has_names
        if table not in {PEER_TABLE, CLAIM_TABLE}:
            return meaning.has_names and self._vtep_of(entry) is not None
        if self._networks[network_id].network.spec.ingress:
            return meaning.has_mesh_route
        return meaning.has_routes

    def _vtep_of(self, entry: _Entry) -> IPAddress | None:
        """Return the tunnel address of an entry's endpoint, unless another one has its address."""
        network_id, _, key = entry
        if network_id not in self._networks:
            return None
        remote = self._networks[network_id].remote
        peer = remote.by_key.get(key.partition("@")[0])  # A claim's key starts with its holder.
        return peer.vtep if peer is not None and remote.get(peer.ip) is peer else None

    def _is_awaited(self, owner: str, vtep: IPAddress) -> bool:
        """Return whether a member is still away, and no other member has taken over its host."""
        if self._is_unheard_of(owner):
            return not self._has_live_endpoint(vtep)  # a reboot gives a node a new name
        return self._failed_host(owner) is not None

    def _has_live_endpoint(self, vtep: IPAddress) -> bool:
        for network in self._networks.values():
            for key, peer in network.remote.by_key.items():
                if peer.vtep == vtep and not network.remote.is_stale(key):
                    return True
        return False

    def _is_unheard_of(self, owner: str) -> bool:
        return self.gossip is not None and not self.gossip.knows(owner)

    def _may_return(self, owner: str) -> bool:
        """Return whether a member is dead, and its node is still in the cluster."""
        host = self._failed_host(owner)
        return host is not None and host not in self._removed

    def _failed_host(self, owner: str) -> str | None:
        return None if self.gossip is None else self.gossip.failed_host(owner)


def _is_from_before_absence(network: LocalNetwork | Lan, change: TableChange) -> bool:
    """Return whether an entry only repeats what its node had said before it went absent.

    Gossip cannot tell that if this agent has restarted in the meantime.
    """
    key = change.table, change.key
    is_repeated = key in network.cache.silent and network.cache.entries[key].value == change.value
    return change.has_returned or is_repeated
