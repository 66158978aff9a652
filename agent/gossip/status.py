"""Builds gossip status reports for operators: members, networks, tables and counters."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from agent.gossip.node import GossipNode
from agent.gossip.swim.wire import MemberState


@dataclass(frozen=True, slots=True, kw_only=True)
class GossipMember:
    """The status of a gossip member, which may be the local node.

    Attributes:
        networks: the number of networks that the member has joined.
        compared: seconds since the last bulk sync with it; None if there was none.
        entries: number of this node's entries at that time.
        lacking: how many of them it did not have; they were published again.
    """

    name: str
    host: str
    port: int
    state: MemberState
    incarnation: int = 0
    networks: int = 0
    compared: float | None = None
    entries: int = 0
    lacking: int = 0


@dataclass(slots=True)
class TableStatus:
    """How many entries a table has on one network."""

    network: str
    table: str
    visible: int = 0
    own: int = 0
    tombstones: int = 0
    hidden: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkStatus:
    """The gossip status of a network that this node has joined.

    Attributes:
        peers: the number of other active nodes on the network.
        in_sync: whether the initial bulk syncs are complete.
        syncs: bulk syncs that were answered since this node joined.
        own_queue: the number of local events waiting to be gossiped.
        relay_queue: the number of other nodes' events waiting to be relayed.
    """

    id: str
    peers: int
    in_sync: bool
    syncs: int
    own_queue: int
    relay_queue: int


@dataclass(frozen=True, slots=True, kw_only=True)
class GossipStats:
    """A node's gossip statistics, such as queue lengths, rejected input and traffic.

    Attributes:
        queues: waiting messages: ``membership`` and ``events`` (node and network events) are
            piggybacked, ``own`` and ``relayed`` are table events, ``early`` ones wait until their
            node is known.
        refused: rejected input by :class:`~agent.gossip.rejects.GossipReject`.
        health: Lifeguard's health score; 0 is healthy.
        keys: fingerprints of the previous, the current and the next key.
        entries: the number of table entries, including tombstones and hidden entries.
        pending_syncs: the number of bulk syncs that are waiting for a reply.
        stalled: seconds in which this process should have run but did not.
        dropped: events dropped because a queue was full.
        trimmed: push/pulls that had no room for all network events.
        traffic: datagrams, streams and their bytes, by direction.
        largest_frame: bytes of the largest stream message so far; engines refuse more than 20 MiB.
    """

    queues: dict[str, int]
    refused: dict[str, int]
    health: int
    keys: tuple[str, ...]
    entries: int
    pending_syncs: int
    stalled: float
    dropped: int
    trimmed: int
    traffic: dict[str, int]
    largest_frame: int


def missing_hosts(known: Sequence[GossipMember]) -> tuple[str, ...]:
    """Return the host addresses that have a suspect or dead member but no alive one.

    After a reboot or a migration, a host has a new name, and its old one stays known for a while.
    """
    failures = {MemberState.SUSPECT, MemberState.DEAD}
    failed = {member.host for member in known if member.state in failures}
    alive = {member.host for member in known if member.state is MemberState.ALIVE}
    return tuple(sorted(failed - alive))


def members(node: GossipNode) -> tuple[GossipMember, ...]:
    """Return the status of all known members, sorted by name."""
    statuses = []
    for member in sorted(node.swim.members, key=lambda member: member.name):
        record = node.db.state.nodes.get(member.name)
        networks = 0
        if record is not None:
            networks = sum(not attachment.leaving for attachment in record.attachments.values())
        elif member is node.swim.me:
            networks = len(node.db.state.joined_networks())
        comparison = record.comparison if record is not None else None
        comparison_age = None if comparison is None else node.timers.now - comparison.at
        statuses.append(
            GossipMember(
                name=member.name,
                host=member.host,
                port=member.port,
                state=member.state,
                incarnation=member.incarnation,
                networks=networks,
                compared=comparison_age,
                entries=0 if comparison is None else comparison.entries,
                lacking=0 if comparison is None else comparison.lacking,
            )
        )
    return tuple(statuses)


def tables(node: GossipNode) -> tuple[TableStatus, ...]:
    """Count the entries of each table on each network. This iterates over all entries."""
    statuses: dict[tuple[str, str], TableStatus] = {}
    for network, key, entry in node.db.state.tables.items():
        counts = statuses.setdefault((network, key.table), TableStatus(network, key.table))
        counts.visible += entry.visible
        counts.own += entry.visible and entry.owner == node.name
        counts.tombstones += entry.deleted
        counts.hidden += entry.hidden
    return tuple(statuses[table_id] for table_id in sorted(statuses))


def networks(node: GossipNode) -> tuple[NetworkStatus, ...]:
    """Return the networks that this node is on."""
    state = node.db.state
    statuses = []
    for network_id in sorted(state.joined_networks()):
        network = state.networks[network_id]
        status = NetworkStatus(
            id=network_id,
            peers=len(state.nodes.active_on(network_id)),
            in_sync=network.in_sync,
            syncs=network.syncs,
            own_queue=len(network.local_events),
            relay_queue=len(network.relayed_events),
        )
        statuses.append(status)
    return tuple(statuses)


def stats(node: GossipNode, traffic: Mapping[str, int], largest_frame: int) -> GossipStats:
    swim = node.swim
    db = node.db
    local = [network.local_events for network in db.state.networks.values()]
    relayed = [network.relayed_events for network in db.state.networks.values()]
    queues = [swim.broadcasts, db.broadcasts, *local, *relayed]
    dropped = db.deferred.dropped + sum(queue.dropped for queue in queues)
    return GossipStats(
        queues={
            "membership": len(swim.broadcasts),
            "events": len(db.broadcasts),
            "own": sum(map(len, local)),
            "relayed": sum(map(len, relayed)),
            "early": len(db.deferred),
        },
        refused={str(reason): count for reason, count in node.rejects.items()},
        health=swim.awareness.score,
        keys=node.keyring.fingerprints(),
        entries=db.state.tables.size,
        pending_syncs=len(db.bulk_syncs.pending),
        stalled=node.timers.stalled,
        dropped=dropped,
        trimmed=db.trimmed,
        traffic=dict(traffic),
        largest_frame=largest_frame,
    )
