"""Converts Raft messages to and from their protobuf form, ``overswarm.v1.RaftMessage``.

Messages have the same field names on both sides, so only entries and memberships need special code.
"""

from __future__ import annotations

from dataclasses import fields
from typing import Any

from manager.raft import messages
from manager.raft.config import MAX_TEXT_BYTES
from manager.raft.membership import RaftMembership
from swarm.api.overswarm.v1 import raft_pb2 as pb
from swarm.errors import WireError
from swarm.release import version

_BODIES: dict[str, type[Any]] = {
    "pre_vote": messages.PreVote,
    "pre_vote_reply": messages.PreVoteReply,
    "vote": messages.Vote,
    "vote_reply": messages.VoteReply,
    "append": messages.Append,
    "append_reply": messages.AppendReply,
    "heartbeat": messages.Heartbeat,
    "heartbeat_reply": messages.HeartbeatReply,
    "snapshot_chunk": messages.SnapshotChunk,
    "snapshot_reply": messages.SnapshotReply,
    "read_request": messages.ReadRequest,
    "read_reply": messages.ReadReply,
    "timeout_now": messages.TimeoutNow,
    "removed": messages.Removed,
    "outdated": messages.Outdated,
}
"""Maps each field of the protobuf ``body`` oneof to its message class."""

_FIELD_OF = {kind: field for field, kind in _BODIES.items()}


def to_wire(message: messages.RaftMessage, *, reply_to: str = "") -> pb.RaftMessage:
    """Convert a Raft message to protobuf.

    ``reply_to`` is this member's address, which is sent in the first message of a stream, together
    with its release.
    """
    wire = pb.RaftMessage(
        cluster=message.cluster,
        sender=message.sender,
        to=message.to,
        term=message.term,
        incarnation=message.incarnation,
        reply_to=reply_to,
        release=version() if reply_to else "",
    )
    body = getattr(wire, _FIELD_OF[type(message.body)])
    body.SetInParent()
    for field in fields(message.body):
        value = getattr(message.body, field.name)
        if field.name == "entries":
            for entry in value:
                body.entries.add(
                    index=entry.index, term=entry.term, kind=entry.kind, data=entry.data
                )
        elif field.name == "membership":
            body.membership = value.encode()
        else:
            setattr(body, field.name, value)
    return wire


def from_wire_untrusted(wire: pb.RaftMessage) -> messages.RaftMessage:
    """Convert a received protobuf message to a Raft message. The core validates its content.

    Raises:
        WireError: a string is too long, or the body is missing or malformed.
    """
    if len(wire.cluster) > MAX_TEXT_BYTES or len(wire.reply_to) > MAX_TEXT_BYTES:
        raise WireError("A raft message contains a string that is too long.")
    name = wire.WhichOneof("body")
    if name is None:
        raise WireError("A raft message has no body, or one of a newer version.")
    body = getattr(wire, name)
    values = {field.name: getattr(body, field.name) for field in fields(_BODIES[name])}
    if "entries" in values:
        values["entries"] = tuple(map(_entry_untrusted, body.entries))
    if "membership" in values:
        values["membership"] = RaftMembership.decode_untrusted(body.membership)
    return messages.RaftMessage(
        cluster=wire.cluster,
        sender=wire.sender,
        to=wire.to,
        term=wire.term,
        incarnation=wire.incarnation,
        body=_BODIES[name](**values),
    )


def _entry_untrusted(wire: pb.RaftEntry) -> messages.RaftEntry:
    try:
        kind = messages.EntryKind(wire.kind)
    except ValueError as cause:
        raise WireError(f"A raft entry has the unknown kind {wire.kind}.") from cause
    return messages.RaftEntry(index=wire.index, term=wire.term, kind=kind, data=wire.data)
