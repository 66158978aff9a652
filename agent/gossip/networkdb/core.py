"""The core of NetworkDB, which tracks network membership and replicates table entries.

It handles the events of other nodes, nodes that join, fail, leave and return, and the user state of
push/pulls. What is stored and relayed follows the engines, with these improvements:

- bulk syncs carry network events ahead of the entries, and events that arrive too early are
  deferred;
- a suspected node keeps its entries, those of a failed node are hidden, those of one that left are
  removed;
- a node publishes its entries again when others overwrite or lose them.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from itertools import accumulate
from typing import Final

from agent.gossip.networkdb.broadcast import TableBroadcaster, sample
from agent.gossip.networkdb.bulk_sync import BulkSyncs, WorkQueue, in_slices
from agent.gossip.networkdb.nodes import NodeAttachment, NodeRecord, NodeRecordState
from agent.gossip.networkdb.publisher import Publisher
from agent.gossip.networkdb.state import DeferredEvents, NetworkDBState, ThisNodeNetwork
from agent.gossip.networkdb.tables import TableEntry, TableKey
from agent.gossip.networkdb.wire import (
    BulkSync,
    DirectMessage,
    NetworkEvent,
    NetworkPushPull,
    NodeEvent,
    TableAction,
    TableEvent,
    decode_untrusted,
    encode,
    split_untrusted,
)
from agent.gossip.records import is_draining
from agent.gossip.rejects import GossipReject
from agent.gossip.swim.core import Swim
from agent.gossip.swim.members import SwimMember
from agent.gossip.swim.wire import MemberState
from agent.gossip.timers import Timers
from swarm.errors import WireError

MAX_ENTRIES: Final = 1 << 20  # Maximum number of entries on all networks, including tombstones.
# Maximum number of known nodes, including any that departed within the last day.
MAX_NODES: Final = 1 << 15
MAX_NODE_NETWORKS: Final = 1 << 14  # Maximum number of networks per node.
# Maximum bytes of network events in one push/pull. Docker engines accept 20 MiB.
MAX_PUSH_PULL: Final = 8 << 20
# Entries from bulk syncs are not relayed while the relay queue is longer than this.
MAX_RELAY_BACKLOG: Final = 500
# Tombstones of unknown keys are relayed only if they have more seconds left than this.
MIN_RELAYED_RESIDUAL: Final = 300
# Seconds after which a leave event is disregarded if the member is still alive.
LEAVE_GRACE: Final = 60.0
# The longest delay between attempts to reach a failed node, in seconds. It grows from MIN_RETRY to
# MAX_RETRY with the size of the cluster, because every node makes such attempts.
MIN_RETRY: Final = 3.0
MAX_RETRY: Final = 30.0
# An attempt exchanges the whole member list. So only this many nodes contact a failed one in each
# round, and the rounds become longer in clusters above RECONNECT_SIZE nodes.
RECONNECTORS: Final = 4
RECONNECT_SIZE: Final = 100


class NetworkDB:
    """One node's replica of the gossip tables. It is the delegate of the node's :class:`Swim`.

    Attributes:
        publisher: publishes this node's network memberships and entries.
        trimmed: the number of push/pulls that had no room for all network events.
    """

    def __init__(
        self,
        swim: Swim,
        *,
        timers: Timers,
        rng: random.Random,
        rejects: Counter[GossipReject],
    ) -> None:
        self.state = NetworkDBState(swim, timers=timers, rng=rng, rejects=rejects)
        self._broadcaster = TableBroadcaster(self.state)
        self.publisher = Publisher(self.state, self._broadcaster)
        self.broadcasts = self.publisher.broadcasts
        self.deferred = DeferredEvents()
        self.trimmed = 0
        self.direct_messages: list[bytes] = []
        self._is_reconnecting = False
        self._work_queue = WorkQueue(rejects)
        self.bulk_syncs = BulkSyncs(self.state, self.publisher, self._work_queue)
        swim.delegate = self

    def start(self) -> None:
        """Start the periodic tasks, each with a random initial delay."""
        state = self.state
        self._broadcaster.start()
        self.bulk_syncs.start()
        state.timers.after(state.rng.random() * state.timing.reap_interval, self._reap_tick)

    @property
    def has_work(self) -> bool:
        return bool(self._work_queue)

    def work(self) -> bool:
        """Process one slice of the queued large messages, and return whether work remains."""
        return self._work_queue.work()

    def join(self, host: str, port: int) -> None:
        """Contact the node at an address, to join its cluster or reconnect after a failure."""
        if not self.state.swim.leaving:
            self.state.swim.join(
                host, port, done=lambda: self.publisher.announce_node(joining=True)
            )

    def join_network(self, network: str) -> None:
        """Join a network, unless this node has already joined it.

        Raises:
            InvalidArgumentError: the name is empty, too long, or contains a slash.
        """
        if self.publisher.join_network(network):
            self.bulk_syncs.network_joined(network)

    # -- events ----------------------------------------------------------------------------

    def notify_message(self, message: bytes) -> None:
        try:
            events = split_untrusted(message)
        except WireError:
            self.state.rejects[GossipReject.MALFORMED] += 1
            return
        self._work_queue.run(in_slices(events, self._apply), len(events))

    def _apply(self, data: bytes, sender: str | None = None) -> None:
        """Apply an encoded event. ``sender`` is set only if it arrived in a bulk sync."""
        if self.state.nodes.knows(data) or self.state.tables.knows(data):
            return
        try:
            event = decode_untrusted(data)
        except WireError:
            self.state.rejects[GossipReject.MALFORMED] += 1
            return
        match event:
            case TableEvent():
                self._table_event(event, data, sender)
            case NetworkEvent():
                self._network_event(event, data, sender)
            case NodeEvent():
                self._node_event(event, data)
            case BulkSync() if sender is None:
                self._bulk_sync(event)
            case DirectMessage() if sender is None:
                self.direct_messages.append(event.body)
            case _:
                self.state.rejects[GossipReject.MALFORMED] += 1

    def _defer(self, node: str, event: bytes, sender: str | None) -> None:
        expires = self.state.timers.now + self.state.timing.defer_timeout
        self.deferred.add(node, event, sender=sender, expires=expires)

    def _apply_deferred(self, node: str) -> None:
        for event, sender in self.deferred.take(node):
            self._apply(event, sender)

    def _node_event(self, event: NodeEvent, data: bytes) -> None:
        """Apply and relay a node event. Only leaves change state, because SWIM detects joins."""
        self.state.network_clock.witness(event.time)
        node = self.state.nodes.get(event.node)
        if event.node == self.state.name or (node is not None and event.time <= node.time):
            return
        if node is None or node.state is not NodeRecordState.ACTIVE:
            self.state.rejects[GossipReject.UNKNOWN_NODE] += 1
            return
        node.time = event.time
        if not event.joining:
            self._node_left(node)
        self.broadcasts.put(f"node/{event.node}", data)

    def _network_event(self, event: NetworkEvent, data: bytes, sender: str | None) -> None:
        self.state.network_clock.witness(event.time)
        if event.node != self.state.name and self.state.nodes.get(event.node) is None:
            self._defer(event.node, data, sender)
        elif self._attach(event, data):
            self.broadcasts.put(f"network/{event.node}/{event.network}", data)

    def _attach(self, event: NetworkEvent, data: bytes | None = None) -> bool:
        """Record that a node joined or left a network. Return False if the event is ignored."""
        state = self.state
        if event.node == state.name:
            self.publisher.check_network_event(event)
            return False
        node = state.nodes.get(event.node)
        if node is None or node.state is NodeRecordState.LEFT:
            state.rejects[GossipReject.UNKNOWN_NODE] += 1
            return False
        known = node.attachments.get(event.network)
        if known is None and not event.joining:
            return False
        if known is not None and event.time <= known.time:
            return False
        if known is None and len(node.attachments) >= MAX_NODE_NETWORKS:
            state.rejects[GossipReject.TABLE_FULL] += 1
            return False
        was_attached = node.on_network(event.network)
        attachment = NodeAttachment(
            time=event.time,
            leaving=not event.joining,
            changed=state.timers.now,
            encoded=data or encode(event),
            dropped=frozenset() if known is None else known.dropped,
        )
        state.nodes.attach(node, event.network, attachment)
        if not event.joining:
            dropped = set()
            for key, entry in list(state.tables.network(event.network).items()):
                if entry.owner == node.name and not entry.deleted:
                    state.tables.remove(event.network, key)
                    dropped.add((key.key, entry.time))
            attachment.dropped = frozenset(dropped) or attachment.dropped
        elif not was_attached:
            self._apply_deferred(node.name)
        return True

    def _table_event(self, event: TableEvent, data: bytes, sender: str | None) -> None:
        """Apply a table event if it is newer than the stored entry. On a tie, the entry is kept."""
        state = self.state
        state.table_clock.witness(event.time)
        local = state.joined(event.network)
        if local is None:
            return
        key = TableKey(event.table, event.key)
        if event.owner == state.name:
            if sender is not None and event.action is not TableAction.DELETE:
                self.bulk_syncs.own_entry_received(sender, event.network, key, event.time)
            self.publisher.check_table_event(event, local)
            return
        current = state.tables.get(event.network, key)
        if current is not None and event.time <= current.time:
            return
        node = state.nodes.get(event.owner)
        if node is not None and node.state is NodeRecordState.LEFT:
            state.rejects[GossipReject.UNKNOWN_NODE] += 1
            return
        if node is not None and node.has_dropped(event.network, event.key, event.time):
            return
        if node is None or not node.on_network(event.network):
            state.rejects[GossipReject.NOT_ATTACHED] += 1
            self._defer(event.owner, data, sender)
            return
        if key in local.entries:
            me = state.swim.me
            is_former_self = (node.host, node.port) == (me.host, me.port)
            if node.state is NodeRecordState.FAILED or is_former_self:
                # Neither a failed node nor this node's previous process may take over the entry.
                self.publisher.publish(event.network, key, local.entries[key].value)
                return
        if current is None and state.tables.size >= MAX_ENTRIES:
            state.rejects[GossipReject.TABLE_FULL] += 1
            return
        self._store(event, data, key, current, node)
        if state.nodes.is_alone_on(event.network, event.owner):
            return  # No node but its owner needs the event.
        if self._should_relay(event, local, known=current is not None, bulk=sender is not None):
            self._broadcaster.relay(local, key, data)

    def _store(
        self,
        event: TableEvent,
        data: bytes,
        key: TableKey,
        current: TableEntry | None,
        owner: NodeRecord,
    ) -> None:
        deleted = event.action is TableAction.DELETE
        hidden = not deleted and owner.state is NodeRecordState.FAILED
        reap_at = None
        if hidden and current is not None and current.hidden:
            reap_at = current.reap_at  # a new value does not postpone the expiry
        elif hidden or deleted:
            age = self.state.timing.tombstone_age
            reap_at = self.state.timers.now + min(event.residual or age, age)
        # Cache the encoded event only if a bulk sync would encode the entry identically.
        canonical = (
            event.action is TableAction.CREATE
            and not event.residual
            and not hidden
            and not is_draining(event.table, event.value)
        )
        entry = TableEntry(
            owner=event.owner,
            time=event.time,
            value=event.value,
            deleted=deleted,
            hidden=hidden,
            reap_at=reap_at,
            encoded=data if canonical else None,
        )
        self.state.tables.set(event.network, key, entry)

    @staticmethod
    def _should_relay(
        event: TableEvent, local: ThisNodeNetwork, *, known: bool, bulk: bool
    ) -> bool:
        if not local.in_sync or (bulk and len(local.relayed_events) > MAX_RELAY_BACKLOG):
            return False
        if event.action is TableAction.DELETE and not known:
            return bulk and event.residual > MIN_RELAYED_RESIDUAL
        return True

    def _bulk_sync(self, message: BulkSync) -> None:
        self.state.table_clock.witness(message.time)
        try:
            events = split_untrusted(message.payload) if message.payload else []
        except WireError:
            self.state.rejects[GossipReject.MALFORMED] += 1
            return
        if not message.unsolicited:
            self.bulk_syncs.reply_received(message)
        held = sum(len(self.state.tables.network(network)) for network in message.networks)
        self._work_queue.run(self._apply_bulk_sync(message, events), max(len(events), held))

    def _apply_bulk_sync(self, message: BulkSync, events: list[bytes]) -> Iterator[None]:
        yield from in_slices(events, lambda event: self._apply(event, message.node))
        if not message.unsolicited:
            return
        node = self.state.nodes.get(message.node)
        if node is None:
            # Engines wait 30 seconds for the reply: send it as soon as the node's address is known.
            self._defer(message.node, encode(replace(message, payload=b"")), None)
        else:
            yield from self.bulk_syncs.reply(node, message.networks)

    # -- push/pull -------------------------------------------------------------------------

    def local_state(self, *, join: bool) -> bytes:
        """Encode the network memberships of all nodes for a push/pull state exchange."""
        state = self.state
        if join:
            time = state.network_clock.increment()
            for local in state.networks.values():
                local.time = time
        own = map(state.own_event, state.networks)
        others = []
        for node in state.nodes:
            for network, attachment in node.attachments.items():
                event = NetworkEvent(
                    joining=not attachment.leaving,
                    time=attachment.time,
                    node=node.name,
                    network=network,
                )
                others.append(event)
        if sum(map(_encoded_size, others)) > MAX_PUSH_PULL:
            # Send a different part each time; bulk syncs contain the rest.
            self.trimmed += 1
            state.rng.shuffle(others)
            sizes = accumulate(map(_encoded_size, others))
            others = [e for e, size in zip(others, sizes, strict=True) if size <= MAX_PUSH_PULL]
        return encode(
            NetworkPushPull(
                time=state.network_clock.time, node=state.name, networks=(*own, *others)
            )
        )

    def merge_remote_state(self, state: bytes) -> None:
        try:
            remote = decode_untrusted(state)
        except WireError:
            remote = None
        if not isinstance(remote, NetworkPushPull):
            self.state.rejects[GossipReject.MALFORMED] += 1
            return
        self.state.network_clock.witness(remote.time)
        sender = self.state.nodes.get(remote.node)
        if sender is not None:
            sender.time = max(sender.time, remote.time)
        for event in remote.networks:
            self.state.network_clock.witness(event.time)
            if self._attach(event) and event.joining and event.network in self.state.networks:
                self.bulk_syncs.node_discovered(event.network, event.node)

    # -- nodes -----------------------------------------------------------------------------

    def notify_join(self, member: SwimMember) -> None:
        nodes = self.state.nodes
        now = self.state.timers.now
        node = nodes.get(member.name)
        if node is None:
            for other in nodes.at_host(member.host):
                if other.port == member.port and other.state is NodeRecordState.FAILED:
                    self._node_left(other)  # restarted under a new name
            if len(nodes) >= MAX_NODES and nodes.inactive:
                self._forget(next(iter(nodes.inactive.values())))
            nodes.add(NodeRecord(name=member.name, host=member.host, port=member.port, changed=now))
        else:
            failed = node.state is NodeRecordState.FAILED
            nodes.set_address(node, member.host, member.port)
            nodes.set_state(node, NodeRecordState.ACTIVE, now)
            if failed:
                self._node_returned(node)
        self._apply_deferred(member.name)

    def notify_leave(self, member: SwimMember) -> None:
        node = self.state.nodes.get(member.name)
        if node is None or node.state is NodeRecordState.LEFT:
            return
        replaced = any(
            other is not node and other.port == node.port and other.state is NodeRecordState.ACTIVE
            for other in self.state.nodes.at_host(node.host)
        )
        if replaced or member.state is MemberState.LEFT:
            self._node_left(node)
        elif node.state is NodeRecordState.ACTIVE:
            self._node_failed(node)

    def notify_declared_dead(self) -> None:
        """Republish all local entries, which peers dropped when they declared this node dead."""
        self.publisher.announce_soon(entries=True)

    def _node_failed(self, node: NodeRecord) -> None:
        now = self.state.timers.now
        timing = self.state.timing
        self.state.nodes.set_state(node, NodeRecordState.FAILED, now)
        node.retry_at = now
        node.retry_pause = timing.reconnect_interval
        for network, key, entry in self.state.tables.owned_by(node.name):
            if entry.visible:
                self.state.tables.hide(network, key, entry, now + timing.tombstone_age)
        self.publisher.take_over_from(node)
        if not self._is_reconnecting:
            self._schedule_reconnection(self.state.rng.random())

    def _node_returned(self, node: NodeRecord) -> None:
        for network, key, entry in self.state.tables.owned_by(node.name):
            if entry.hidden:
                self.state.tables.unhide(network, key, entry)
        self.bulk_syncs.node_returned(node)

    def _node_left(self, node: NodeRecord) -> None:
        self.state.nodes.set_state(node, NodeRecordState.LEFT, self.state.timers.now)
        self.state.nodes.detach_all(node)
        self.deferred.take(node.name)
        self.publisher.take_over_from(node)
        for network, key, entry in self.state.tables.owned_by(node.name):
            if not entry.deleted:  # tombstones still protect against late copies
                self.state.tables.remove(network, key)

    def _forget(self, node: NodeRecord) -> None:
        for network, key, _ in self.state.tables.owned_by(node.name):
            self.state.tables.remove(network, key)
        self.state.nodes.remove(node)

    # -- periodic work ---------------------------------------------------------------------

    def _reap_tick(self) -> None:
        """Forget expired entries, networks, attachments and nodes."""
        state = self.state
        timing = state.timing
        now = state.timers.now
        state.timers.after(timing.reap_interval, self._reap_tick)
        self.deferred.expire(now)
        state.tables.reap(now)
        for network, local in list(state.networks.items()):
            if local.leaving and now - local.changed > timing.network_age:
                del state.networks[network]
                for key in list(state.tables.network(network)):
                    state.tables.remove(network, key)
        for node in state.nodes:
            for network, attachment in list(node.attachments.items()):
                if attachment.leaving and now - attachment.changed > timing.network_age:
                    state.nodes.detach(node, network)
        for node in list(state.nodes.inactive.values()):
            self._reap_node(node, now)

    def _reap_node(self, node: NodeRecord, now: float) -> None:
        inactive = now - node.changed
        member = self.state.swim.members.get(node.name)
        if member is None or member.gone:
            if inactive > self.state.timing.node_age:
                self._forget(node)
        # The node was replaced at its address or announced a leave, but SWIM still sees it alive.
        elif node.state is NodeRecordState.FAILED:
            self.state.nodes.set_state(node, NodeRecordState.ACTIVE, now)
            self._node_returned(node)
        elif inactive > LEAVE_GRACE:
            self.state.nodes.set_state(node, NodeRecordState.ACTIVE, now)
            self.publisher.announce_soon(entries=False)

    def _schedule_reconnection(self, rounds: float) -> None:
        state = self.state
        self._is_reconnecting = True
        size = state.nodes.active_count + len(self._failed_nodes())
        interval = state.timing.reconnect_interval * max(1.0, size / RECONNECT_SIZE)
        state.timers.after(rounds * interval, self._reconnect_tick)

    def _failed_nodes(self) -> list[NodeRecord]:
        inactive = self.state.nodes.inactive.values()
        return [node for node in inactive if node.state is NodeRecordState.FAILED]

    def _reconnect_tick(self) -> None:
        """Try to reconnect to one failed node, with exponential backoff for each node."""
        state = self.state
        failed = self._failed_nodes()
        if not failed:
            self._is_reconnecting = False
            return
        self._schedule_reconnection(1.0)
        if state.rng.random() * state.nodes.active_count > RECONNECTORS * len(failed):
            return
        now = state.timers.now
        for node in sample(state.rng, [node for node in failed if node.retry_at <= now], 1):
            node.retry_at = now + node.retry_pause * (0.75 + state.rng.random() / 2)
            longest = min(MAX_RETRY, max(MIN_RETRY, state.nodes.active_count / 8))
            node.retry_pause = min(node.retry_pause * 1.5, longest)
            self.join(node.host, node.port)


def _encoded_size(event: NetworkEvent) -> int:
    """Estimate the size of a network event in a push/pull message, in bytes."""
    return len(event.node) + len(event.network) + 20
