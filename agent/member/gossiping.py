"""Runs gossip on this node, and passes its members to the session and the data plane."""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import random
import time
from collections.abc import Callable, Coroutine
from typing import Any, Final

import structlog

from agent.config import Options
from agent.dataplane import Dataplane
from agent.gossip import LAN, LOCAL, Gossip, GossipConfig, GossipKey, MemberState, random_name
from agent.lifecycle.side_jobs import SIDE_JOBS, SideJob
from agent.member.parts import MEMBER_PARTS, MemberParts
from agent.member.second_addresses import SecondAddresses
from agent.member.state import MemberInfo, RunDirectory
from agent.networks import LocalNetworks, esp_announcements
from agent.session.events import (
    KeysChanged,
    ManagersChanged,
    SessionEvent,
    SessionLost,
    SessionOpened,
    SessionPhase,
)
from agent.session.service import Session
from agent.watched import next_poll
from swarm.contract import GOSSIP_KEYS, GOSSIP_PORT, MANAGER_PORT
from swarm.errors import HostError, SwarmError
from swarm.model import Peer
from swarm.net.sockets import join_address, split_target

GOSSIP_LEAVE_TIMEOUT: Final = 3.0
CONFIRM_AFTER: Final = 60.0
"""Seconds of gossip after which entries restored from disk are dropped if still unconfirmed."""

SYNC_POLL: Final = 0.25
"""Seconds between two looks at the networks whose first bulk sync is not complete."""

SAVED_MEMBERS: Final = 4
"""Number of gossip members whose addresses are saved as seeds for the next start."""

SAVE_INTERVAL: Final = 5.0

MAX_NODE_SEEDS: Final = 32
"""Maximum number of nodes that a sole manager contacts if it has found no gossip member."""

MAX_CANDIDATES: Final = 8
"""Maximum number of nodes to try as managers when no known manager responds."""

log = structlog.get_logger(component="member")


class Gossiping:
    """Runs gossip for the node's networks.

    ``intercept`` takes the datagrams on the gossip port that are not gossip, and returns replies.

    Attributes:
        gossip: None while it does not run.
        error: why it has failed; empty while it runs.
    """

    def __init__(
        self,
        settings: Options,
        info: MemberInfo,
        session: Session,
        intercept: Callable[[bytes], bytes | None],
        parts: MemberParts = MEMBER_PARTS,
    ) -> None:
        self._parts = parts
        self.gossip: Gossip | None = None
        self.error = ""
        self._settings = settings
        self._info = info
        self._session = session
        self._intercept = intercept
        self._run_dir = RunDirectory(settings.run_dir)
        self._members_complete = False
        self._suggested = ""  # the last member suggested to the session as a moved manager
        self._last_members: tuple[tuple[str, int], ...] = ()

    @property
    def host(self) -> str:
        addresses = self._info.addresses
        if addresses.listen_host:
            return addresses.listen_host
        return "::" if ":" in addresses.advertise else "0.0.0.0"

    async def leave(self, *, last_seed: bool = False) -> None:
        """Announce that this node is leaving gossip. The caller must then cancel :meth:`run`."""
        if self.gossip is not None:
            await self.gossip.leave(GOSSIP_LEAVE_TIMEOUT, last_seed=last_seed)

    def session_changed(self, event: SessionEvent) -> None:
        match event:
            case SessionOpened():
                self._suggested = ""
                # The manager may have been down, and Docker engines wait to be contacted.
                self._update_seeds()
            case SessionLost():
                self._search_manager()
            case ManagersChanged():
                self._update_seeds()
            case KeysChanged() if self.gossip is not None and self.keys():
                self.gossip.set_keys(self.keys())
            case _:
                pass

    async def run(
        self,
        networks: LocalNetworks,
        dataplane: Dataplane,
        started: Callable[[], Coroutine[Any, Any, None]],
    ) -> None:
        """Run gossip until it is cancelled or fails, with ``started`` running alongside it."""
        await networks.may_announce.wait()
        addresses = self._info.addresses
        gossip = self._parts.gossip(
            GossipConfig(
                advertise_host=addresses.advertise,
                advertise_port=GOSSIP_PORT,
                bind_host=self.host,
                bind_port=GOSSIP_PORT,
                node_name=self._run_dir.gossip_name(random_name(random.SystemRandom())),
                # The current time exceeds every incarnation of an earlier run, because incarnations
                # grow far more slowly than once a second.
                incarnation=int(time.time()) & 0xFFFFFFFF,
                timing=LOCAL if self._settings.gossip_timing == "local" else LAN,
            ),
            keys=self.keys(),
            rng=random.Random(),  # noqa: S311  # it only chooses peers and delays
            on_change=networks.entry_changed,
        )
        gossip.intercept = self._intercept
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(gossip.run())
                await gossip.ready()
                self.gossip = gossip
                self.error = ""
                networks.set_gossip(gossip)  # before any exchange, or our old entries look stale
                group.create_task(esp_announcements.carry(gossip, networks.by_id, dataplane))
                self._last_members = self._run_dir.load_members()
                self._update_seeds()
                group.create_task(
                    SIDE_JOBS.run(SideJob.GOSSIP_SEEDS, lambda: self._save_members(gossip))
                )
                group.create_task(_demote_entries(gossip, networks))
                group.create_task(self._confirm_entries(gossip, networks))
                group.create_task(self._follow_members(gossip, dataplane))
                vtep = ipaddress.ip_address(addresses.data_path)
                second = SecondAddresses(gossip, networks.by_id, dataplane, vtep)
                group.create_task(SIDE_JOBS.run(SideJob.SECOND_ADDRESSES, second.run))
                group.create_task(started())
                await self._session.active()
                await self._seed_with_nodes(gossip)
        finally:
            self.gossip = None
            networks.set_gossip(None)

    async def _seed_with_nodes(self, gossip: Gossip) -> None:
        """Seed a sole manager's gossip with other nodes, which may not know its new address.

        The saved members are not enough: a reboot deletes them, and they may have new addresses,
        too. Nodes that have not connected since a restore are left out: if their swarm still runs,
        it would send traffic to this node's tasks.
        """
        if not self._info.manager or self._info.others(self._session.managers) or _others(gossip):
            return
        with contextlib.suppress(SwarmError):
            manager = self._parts.manager_client(self._settings.run_dir, status=None)
            nodes = set(await manager.node_addresses())
            nodes -= set(await manager.node_addresses(only_unseen=True))
            nodes.discard(self._info.addresses.advertise)
            chosen = random.sample(sorted(nodes), min(len(nodes), MAX_NODE_SEEDS))
            seeds = (*self._last_members, *((address, GOSSIP_PORT) for address in chosen))
            self._last_members = tuple(dict.fromkeys(seeds))
            self._update_seeds()

    async def _save_members(self, gossip: Gossip) -> None:
        """Save some members as seeds for the next start of this agent.

        The only manager has no other manager to contact. Without these seeds it would have to wait,
        up to a minute, until another node contacts it.
        """
        saved = self._last_members
        changes = 0
        while True:
            await next_poll(SAVE_INTERVAL)
            if gossip.member_changes == changes:
                continue
            members = tuple(_others(gossip).values())[:SAVED_MEMBERS]
            if not members:
                continue
            changes = gossip.member_changes
            if self._last_members:
                self._last_members = ()
                self._update_seeds()
            if members != saved:
                saved = members
                try:
                    self._run_dir.save_members(members)
                except HostError as error:  # This only slows the next start.
                    log.warning("members.unsaved", reason=str(error))

    async def _confirm_entries(self, gossip: Gossip, networks: LocalNetworks) -> None:
        """Drop entries restored from disk that no node confirms within a minute of gossip."""
        elapsed = 0.0
        synced: set[str] = set()
        while elapsed < CONFIRM_AFTER:
            await asyncio.sleep(CONFIRM_AFTER / 12)
            others = _others(gossip)
            elapsed = elapsed + CONFIRM_AFTER / 12 if others else 0.0
            # These networks were synchronised an interval ago, and these nodes would have sent
            # their entries.
            for network_id in synced:
                networks.exchange.drop_unconfirmed(network_id, others)
            synced = {network.id for network in gossip.networks() if network.syncs}
        networks.exchange.drop_unconfirmed()
        self._members_complete = True
        gossip.members_changed.set()

    async def _follow_members(self, gossip: Gossip, dataplane: Dataplane) -> None:
        """Keep the data plane's list of permitted senders in sync with the gossip members."""
        self._members_complete = False
        while True:
            await gossip.members_changed.wait()
            gossip.members_changed.clear()
            if self._session.phase is not SessionPhase.ACTIVE:
                self._search_manager()
            try:
                await dataplane.set_members(gossip.addresses(), complete=self._members_complete)
            except HostError as error:  # the data plane's next check tries again
                log.warning("members.unaccepted", reason=str(error))

    def keys(self) -> list[GossipKey]:
        return [
            GossipKey(lamport=key.lamport_time, key=key.key)
            for key in self._session.keys
            if key.subsystem == GOSSIP_KEYS
        ]

    def _update_seeds(self) -> None:
        """Seed gossip with the other managers or, failing that, with members of the last run."""
        if self.gossip is None:
            return
        seeds: list[tuple[str, int]] = []
        for peer in self._session.managers:
            with contextlib.suppress(SwarmError, ValueError):  # a name instead of an IP address
                host, _ = split_target(peer.addr)
                ipaddress.ip_address(host)
                if peer.node_id != self._info.node_id:
                    seeds.append((host, GOSSIP_PORT))
        self.gossip.set_seeds(seeds or self._last_members)

    def _search_manager(self) -> None:
        """Offer gossip members to the session as possible managers.

        The manager may have a new address, or may have been restored on a new host, so the most
        recently started nodes are chosen. This is safe, because the session accepts only a manager
        certificate of this cluster.
        """
        if self.gossip is None:
            return
        known = dict(split_target(peer.addr) for peer in self._session.managers)
        port = next(iter(known.values()), MANAGER_PORT)
        own = self._info.addresses.advertise
        others = [member for member in self.gossip.members() if member.host != own]
        living = [member for member in others if member.state is MemberState.ALIVE]
        living_hosts = {member.host for member in living} | {own}
        are_gone = living_hosts.isdisjoint(known)
        living.sort(key=lambda member: member.incarnation, reverse=True)
        living = living[:MAX_CANDIDATES]
        peers = tuple(Peer(addr=join_address(member.host, port)) for member in living)
        self._session.set_candidates(peers)
        if are_gone and living and living[0].name != self._suggested:
            self._suggested = living[0].name
            self._session.suggest(peers[0])


async def _demote_entries(gossip: Gossip, networks: LocalNetworks) -> None:
    """Avoid the backends restored from disk that a network's first bulk sync does not confirm.

    Their tasks have most likely ended. They are dropped only later, in case that peer was behind.
    """
    unsynced = {network.id for network in networks.in_use() if network.cache.unconfirmed}
    for _ in range(round(CONFIRM_AFTER / SYNC_POLL)):
        if not unsynced:
            return
        await asyncio.sleep(SYNC_POLL)
        for network in gossip.networks():
            if network.syncs and network.id in unsynced:
                unsynced.remove(network.id)
                networks.exchange.demote_unconfirmed(network.id, _others(gossip))


def _others(gossip: Gossip) -> dict[str, tuple[str, int]]:
    """Return the addresses of the other live members by name."""
    addresses = {}
    for member in sorted(gossip.members(), key=lambda member: (member.host, member.port)):
        if member.state is MemberState.ALIVE and member.name != gossip.node_name:
            addresses[member.name] = (member.host, member.port)
    return addresses
