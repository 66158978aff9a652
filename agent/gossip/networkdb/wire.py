"""Encodes and decodes NetworkDB's protobuf messages. All times are Lamport times."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import IntEnum
from functools import lru_cache
from typing import Final

from google.protobuf.message import Message

from agent.gossip.records import parse_untrusted
from swarm.api.networkdb import networkdb_pb2 as pb
from swarm.errors import WireError

MAX_DEPTH: Final = 4  # Maximum nesting depth of compound messages.
MAX_EVENTS: Final = 1 << 20  # Maximum number of events in a message, including nested ones.
MAX_NAME: Final = 255  # Maximum length of a node, network or table name, in characters.
MAX_KEY: Final = 1024
MAX_VALUE: Final = 256 << 10  # Maximum size of an entry's value, in bytes.
MAX_TIME: Final = 1 << 63  # higher Lamport times could overflow a peer's clock
MAX_NETWORKS: Final = 1 << 16  # Maximum number of networks in one bulk sync.
MAX_NETWORK_EVENTS: Final = 1 << 18  # Maximum number of network events in one push/pull.
COMPOUND_HEADER: Final = 5  # Overhead of a compound message below 16 KiB, in bytes.
COMPOUND_PART: Final = 6  # Overhead of each event in a compound message, in bytes.

_MAX_CACHED: Final = 1024  # bytes
_COMPOUND_START = b"\x08\x05"  # the type field, which every writer puts first


class TableAction(IntEnum):
    """The operation that a table event declares. Its effect depends on the receiver's state."""

    CREATE = 1
    UPDATE = 2
    DELETE = 3


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeEvent:
    """An announcement that a node is joining or leaving the cluster."""

    joining: bool
    time: int
    node: str


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkEvent:
    """An announcement that a node has joined or left a network."""

    joining: bool
    time: int
    node: str
    network: str


@dataclass(frozen=True, slots=True, kw_only=True)
class TableEvent:
    """A new version of a table entry. ``residual`` is a tombstone's remaining life in seconds."""

    action: TableAction
    time: int
    owner: str
    network: str
    table: str
    key: str
    value: bytes
    residual: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class BulkSync:
    """A message with all entries of some networks. If ``unsolicited``, it requests a reply."""

    time: int
    unsolicited: bool
    node: str
    networks: tuple[str, ...]
    payload: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkPushPull:
    """The network memberships of all nodes, which are sent in a push/pull state exchange."""

    time: int
    node: str
    networks: tuple[NetworkEvent, ...]


@dataclass(frozen=True, slots=True)
class DirectMessage:
    """A message to a single node that is neither stored nor relayed. Docker does not use it."""

    body: bytes


Event = NodeEvent | NetworkEvent | TableEvent
GossipMessage = Event | BulkSync | NetworkPushPull | DirectMessage


def encode(message: GossipMessage) -> bytes:
    body: Message
    match message:
        case DirectMessage():
            outer = pb.GossipMessage(type=pb.MESSAGE_TYPE_DIRECT, data=message.body)
            return outer.SerializeToString()
        case NodeEvent():
            kind = pb.MESSAGE_TYPE_NODE_EVENT
            body = pb.NodeEvent(
                type=_presence(message.joining), l_time=message.time, node_name=message.node
            )
        case NetworkEvent():
            kind = pb.MESSAGE_TYPE_NETWORK_EVENT
            body = pb.NetworkEvent(
                type=_presence(message.joining),
                l_time=message.time,
                node_name=message.node,
                network_id=message.network,
            )
        case TableEvent():
            kind = pb.MESSAGE_TYPE_TABLE_EVENT
            body = pb.TableEvent(
                type=pb.TableAction.Name(message.action),  # type: ignore[arg-type]
                l_time=message.time,
                node_name=message.owner,
                network_id=message.network,
                table_name=message.table,
                key=message.key,
                value=message.value,
                residual_reap_time=message.residual,
            )
        case BulkSync():
            kind = pb.MESSAGE_TYPE_BULK_SYNC
            body = pb.BulkSyncMessage(
                l_time=message.time,
                unsolicited=message.unsolicited,
                node_name=message.node,
                networks=message.networks,
                payload=message.payload,
            )
        case NetworkPushPull():
            kind = pb.MESSAGE_TYPE_PUSH_PULL
            networks = [
                pb.NetworkEntry(
                    network_id=event.network,
                    l_time=event.time,
                    node_name=event.node,
                    leaving=not event.joining,
                )
                for event in message.networks
            ]
            body = pb.NetworkPushPull(
                l_time=message.time, networks=networks, node_name=message.node
            )
    return pb.GossipMessage(type=kind, data=body.SerializeToString()).SerializeToString()


def compound(parts: Iterable[bytes]) -> bytes:
    """Combine encoded messages into one compound message."""
    simple = pb.CompoundMessage.SimpleMessage
    body = pb.CompoundMessage(messages=[simple(payload=part) for part in parts])
    return pb.GossipMessage(
        type=pb.MESSAGE_TYPE_COMPOUND, data=body.SerializeToString()
    ).SerializeToString()


def split_untrusted(data: bytes) -> list[bytes]:
    """Flatten a compound message, which may be nested, into a list of encoded messages.

    Raises:
        WireError: a compound is malformed, nested too deeply, or holds too many messages.
    """
    messages: list[bytes] = []
    _split(data, 0, messages)
    return messages


def _split(data: bytes, depth: int, messages: list[bytes]) -> None:
    if not data.startswith(_COMPOUND_START):
        if len(messages) >= MAX_EVENTS:
            raise WireError(f"message holds more than {MAX_EVENTS} events")
        messages.append(data)
        return
    if depth >= MAX_DEPTH:
        raise WireError(f"compounds are nested deeper than {MAX_DEPTH}")
    outer = parse_untrusted(pb.GossipMessage, data)
    for part in parse_untrusted(pb.CompoundMessage, outer.data).messages:
        _split(part.payload, depth + 1, messages)


def decode_untrusted(data: bytes) -> GossipMessage:
    """Decode a single NetworkDB message. Compound messages must be split first.

    Raises:
        WireError: the type is unknown, the message malformed, or a limit exceeded.
    """
    return _decode_recent(data) if len(data) <= _MAX_CACHED else _decode(data)


@lru_cache(maxsize=256)
def _decode_recent(data: bytes) -> GossipMessage:
    """Decode an event, which usually arrives a dozen times."""
    return _decode(data)


def _decode(data: bytes) -> GossipMessage:
    outer = parse_untrusted(pb.GossipMessage, data)
    match outer.type:
        case pb.MESSAGE_TYPE_TABLE_EVENT:
            return _table_event(parse_untrusted(pb.TableEvent, outer.data))
        case pb.MESSAGE_TYPE_NETWORK_EVENT:
            event = parse_untrusted(pb.NetworkEvent, outer.data)
            return NetworkEvent(
                joining=_joining(event.type),
                time=_time(event.l_time),
                node=_name(event.node_name),
                network=_name(event.network_id),
            )
        case pb.MESSAGE_TYPE_NODE_EVENT:
            node_event = parse_untrusted(pb.NodeEvent, outer.data)
            return NodeEvent(
                joining=_joining(node_event.type),
                time=_time(node_event.l_time),
                node=_name(node_event.node_name),
            )
        case pb.MESSAGE_TYPE_BULK_SYNC:
            return _bulk_sync(parse_untrusted(pb.BulkSyncMessage, outer.data))
        case pb.MESSAGE_TYPE_PUSH_PULL:
            return _push_pull(parse_untrusted(pb.NetworkPushPull, outer.data))
        case pb.MESSAGE_TYPE_DIRECT:
            return DirectMessage(outer.data)
        case kind:
            raise WireError(f"message type {kind} is unknown")


def _table_event(event: pb.TableEvent) -> TableEvent:
    if not 1 <= event.type <= 3:
        raise WireError(f"table action {event.type} is unknown")
    if len(event.value) > MAX_VALUE:
        raise WireError(f"entry has more than {MAX_VALUE} bytes")
    return TableEvent(
        action=TableAction(event.type),
        time=_time(event.l_time),
        owner=_name(event.node_name),
        network=_name(event.network_id),
        table=_name(event.table_name),
        key=_name(event.key, MAX_KEY),
        value=event.value,
        # Engines send a negative number for a tombstone that is slightly overdue.
        residual=max(1, event.residual_reap_time) if event.residual_reap_time else 0,
    )


def _bulk_sync(message: pb.BulkSyncMessage) -> BulkSync:
    if len(message.networks) > MAX_NETWORKS:
        raise WireError(f"bulk sync names more than {MAX_NETWORKS} networks")
    return BulkSync(
        time=_time(message.l_time),
        unsolicited=message.unsolicited,
        node=_name(message.node_name),
        networks=tuple(map(_name, message.networks)),
        payload=message.payload,
    )


def _push_pull(message: pb.NetworkPushPull) -> NetworkPushPull:
    if len(message.networks) > MAX_NETWORK_EVENTS:
        raise WireError(f"push/pull holds more than {MAX_NETWORK_EVENTS} network events")
    networks = tuple(
        NetworkEvent(
            joining=not entry.leaving,
            time=_time(entry.l_time),
            node=_name(entry.node_name),
            network=_name(entry.network_id),
        )
        for entry in message.networks
    )
    return NetworkPushPull(
        time=_time(message.l_time), node=_name(message.node_name), networks=networks
    )


def _presence(joining: bool) -> pb.Presence.ValueType:
    return pb.PRESENCE_JOIN if joining else pb.PRESENCE_LEAVE


def _joining(presence: int) -> bool:
    if presence not in {pb.PRESENCE_JOIN, pb.PRESENCE_LEAVE}:
        raise WireError(f"presence {presence} is unknown")
    return presence == pb.PRESENCE_JOIN


def _time(value: int) -> int:
    if value >= MAX_TIME:
        raise WireError("Lamport time is too high")
    return value


def _name(value: str, limit: int = MAX_NAME) -> str:
    if not valid_name(value, limit):
        raise WireError("name is empty, too long, or contains a slash")
    return value


def valid_name(value: str, limit: int = MAX_NAME) -> bool:
    return 0 < len(value) <= limit and "/" not in value
