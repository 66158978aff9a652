"""Publishes this node's network memberships and table entries.

The published values are stored separately from the tables. A peer may hold a conflicting version of
an entry, such as one from before a restart, a forged tombstone or a dead node's value. The entry is
then republished with a new Lamport time.
"""

from __future__ import annotations

from typing import Final

from agent.gossip.networkdb.broadcast import TableBroadcaster
from agent.gossip.networkdb.nodes import NodeRecord
from agent.gossip.networkdb.state import NetworkDBState, PublishedEntry, ThisNodeNetwork
from agent.gossip.networkdb.tables import TableEntry, TableKey
from agent.gossip.networkdb.wire import (
    MAX_KEY,
    MAX_NAME,
    MAX_VALUE,
    NetworkEvent,
    NodeEvent,
    TableAction,
    TableEvent,
    encode,
    valid_name,
)
from agent.gossip.records import differs_only_in_portless, is_concealed, is_draining
from agent.gossip.swim.queue import TransmitLimitedQueue
from agent.gossip.timers import MergedAction
from swarm.errors import InvalidArgumentError, PreconditionError

# Minimum interval between republications of a conflicting entry, in seconds.
CONTEST_PAUSE: Final = 1.0
# Beyond this many known networks, false join events about this node are not corrected.
MAX_NETWORKS: Final = 1 << 14
MAX_BROADCASTS: Final = 1 << 14


class Publisher:
    """Announces this node's networks and publishes its entries.

    Attributes:
        broadcasts: node and network events, which are piggybacked on messages of SWIM.
    """

    def __init__(self, state: NetworkDBState, broadcaster: TableBroadcaster) -> None:
        self.broadcasts = TransmitLimitedQueue(limit=MAX_BROADCASTS)
        self._state = state
        self._broadcaster = broadcaster
        self._node_event = f"node/{state.name}"
        self._announcement = MergedAction(
            state.timers, self._announce_all, delay=state.timing.reannounce_delay
        )
        self._announce_entries = False

    def announce_node(self, *, joining: bool) -> None:
        """Announce that this node is joining or leaving the cluster, as Docker engines expect."""
        if not joining or self._node_event not in self.broadcasts:
            time = self._state.network_clock.increment()
            event = NodeEvent(joining=joining, time=time, node=self._state.name)
            self.broadcasts.put(self._node_event, encode(event))

    @property
    def leave_sent(self) -> bool:
        """Whether the leave event has been fully transmitted, or no peer is left to receive it."""
        return self._node_event not in self.broadcasts or not self._state.nodes.active_count

    def join_network(self, network: str) -> bool:
        """Announce that this node has joined a network. Return False if it was already a member."""
        _check_name(network)
        if self._state.joined(network) is not None:
            return False
        self._set_network(network, leaving=False)
        return True

    def leave_network(self, network: str) -> None:
        """Leave a network, turning local entries into tombstones and dropping remote ones."""
        if self._state.joined(network) is None:
            return
        for key, entry in list(self._state.tables.network(network).items()):
            if entry.owner != self._state.name:
                self._state.tables.remove(network, key)
            elif not entry.deleted:
                self._write_tombstone(network, key, entry.value)
        self._set_network(network, leaving=True)

    def _set_network(self, network: str, *, leaving: bool) -> None:
        self._state.networks[network] = ThisNodeNetwork(
            time=0,
            changed=self._state.timers.now,
            leaving=leaving,
            repair_pause=self._state.timing.republish_backoff,
        )
        self.announce_network(network)

    def announce_network(self, network: str) -> None:
        """Broadcast this node's membership of a network with a new Lamport time."""
        self._state.networks[network].time = self._state.network_clock.increment()
        event = self._state.own_event(network)
        self.broadcasts.put(f"network/{self._state.name}/{network}", encode(event))

    def check_network_event(self, event: NetworkEvent) -> None:
        """Refute a received event that misrepresents this node's membership of a network."""
        local = self._state.networks.get(event.network)
        if local is not None and event.time < local.time:
            return
        if local is not None and not local.leaving:
            if not event.joining:
                self.announce_soon(entries=True)
            elif event.time > local.time:
                self.announce_soon(entries=False)
        elif event.joining and (local is not None or len(self._state.networks) < MAX_NETWORKS):
            self._set_network(event.network, leaving=True)

    def announce_soon(self, *, entries: bool) -> None:
        """Schedule a new announcement of all joined networks, and optionally of all entries."""
        self._announce_entries = self._announce_entries or entries
        self._announcement.request()

    def _announce_all(self) -> None:
        entries = self._announce_entries
        self._announce_entries = False
        for network in self._state.joined_networks():
            self.announce_network(network)
            if entries:
                for key, entry in list(self._state.networks[network].entries.items()):
                    self.publish(network, key, entry.value)

    def put(self, table: str, network: str, key: str, value: bytes) -> None:
        """Create or update a table entry. Nothing is sent if the value is unchanged.

        Raises:
            InvalidArgumentError: a name is empty, too long or contains a slash; the value is too
                large.
            PreconditionError: this node is not on the network.
        """
        _check_name(table)
        _check_name(key, MAX_KEY)
        if len(value) > MAX_VALUE:
            raise InvalidArgumentError(f"a table entry can have at most {MAX_VALUE} bytes")
        local = self._state.joined(network)
        if local is None:
            raise PreconditionError(f"join network {network} before publishing entries on it")
        table_key = TableKey(table, key)
        published = local.entries.get(table_key)
        if (
            published is None
            or published.value != value
            or self._own_entry(network, table_key) is None
        ):
            self.publish(network, table_key, value)

    def delete(self, table: str, network: str, key: str) -> None:
        """Delete an entry of this node, if there is one."""
        local = self._state.networks.get(network)
        table_key = TableKey(table, key)
        if local is None or local.entries.pop(table_key, None) is None:
            return
        entry = self._own_entry(network, table_key)
        if entry is not None:
            event = self._write_tombstone(network, table_key, entry.value)
            self._broadcaster.send(network, table_key, [event])

    def publish(self, network: str, key: TableKey, value: bytes) -> None:
        """Write a table entry with a new Lamport time, and gossip it.

        Engines up to version 28 act on the event's type: for them an update is always a drain, and
        any other change has to be a delete with the old value followed by a create. The delete
        ends a backend's connections, so it is left out for ``portless``, which engines ignore.

        Of a concealed task, engines know only the name. A create repeats that name, but after an
        update they would never delete it.
        """
        state = self._state
        events = []
        update = is_draining(key.table, value)
        current = self._own_entry(network, key)
        old = value if current is None else current.value
        if is_concealed(key.table, old):
            must_delete = update
        else:
            is_changed = old != value and not differs_only_in_portless(key.table, old, value)
            must_delete = is_changed and not update
        if must_delete:
            events.append(encode(self._event(TableAction.DELETE, network, key, old)))
        action = TableAction.UPDATE if update else TableAction.CREATE
        event = self._event(action, network, key, value)
        events.append(encode(event))
        state.networks[network].entries[key] = PublishedEntry(value, state.timers.now)
        state.tables.set(network, key, TableEntry(owner=state.name, time=event.time, value=value))
        self._broadcaster.send(network, key, events)

    def _own_entry(self, network: str, key: TableKey) -> TableEntry | None:
        """Return the table's entry if this node wrote it and it is not deleted."""
        entry = self._state.tables.get(network, key)
        own = entry is not None and entry.owner == self._state.name and entry.visible
        return entry if own else None

    def _write_tombstone(self, network: str, key: TableKey, value: bytes) -> bytes:
        """Replace an entry with a tombstone, and return the encoded delete event."""
        event = self._event(TableAction.DELETE, network, key, value)
        tombstone = TableEntry(
            owner=self._state.name,
            time=event.time,
            value=value,
            deleted=True,
            reap_at=self._state.timers.now + self._state.timing.tombstone_age,
        )
        self._state.tables.set(network, key, tombstone)
        return encode(event)

    def _event(self, action: TableAction, network: str, key: TableKey, value: bytes) -> TableEvent:
        deleted = action is TableAction.DELETE
        residual = int(self._state.timing.tombstone_age) if deleted else 0
        return TableEvent(
            action=action,
            time=self._state.table_clock.increment(),
            owner=self._state.name,
            network=network,
            table=key.table,
            key=key.key,
            value=value,
            residual=residual,
        )

    def check_table_event(self, event: TableEvent, local: ThisNodeNetwork) -> None:
        """Refute a received table event that misrepresents one of this node's own entries."""
        key = TableKey(event.table, event.key)
        deleted = event.action is TableAction.DELETE
        current = self._state.tables.get(event.network, key)
        own = current is None or current.owner == self._state.name
        if current is not None and own:
            same = deleted == current.deleted and (deleted or event.value == current.value)
            if event.time < current.time or (event.time == current.time and same):
                return
        published = local.entries.get(key)
        if published is not None:
            self._republish(event.network, key, published)
        elif own and not deleted:
            # Left by an earlier process of this name. Only the owner may delete it.
            tombstone = self._write_tombstone(event.network, key, event.value)
            self._broadcaster.send(event.network, key, [tombstone])

    def _republish(self, network: str, key: TableKey, entry: PublishedEntry) -> None:
        """Republish an entry to override a conflicting version, at most once per second."""

        def publish() -> None:
            local = self._state.networks.get(network)
            if local is not None and local.entries.get(key) is entry:
                self.publish(network, key, entry.value)

        pause = entry.published + CONTEST_PAUSE - self._state.timers.now
        if pause <= 0:
            publish()
        elif not entry.contested:
            entry.contested = True
            self._state.timers.after(pause, publish)

    def take_over_from(self, node: NodeRecord) -> None:
        """Republish the local entries that a failed or departed node had overwritten."""
        for network, local in self._state.networks.items():
            for key, entry in list(local.entries.items()):
                current = self._state.tables.get(network, key)
                if current is not None and current.owner == node.name:
                    self.publish(network, key, entry.value)


def _check_name(name: str, limit: int = MAX_NAME) -> None:
    if not valid_name(name, limit):
        raise InvalidArgumentError(f"{name!r} is empty, too long, or contains a slash")
