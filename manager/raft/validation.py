"""Stateless validation of incoming Raft messages."""

from __future__ import annotations

from dataclasses import fields
from typing import get_args

from manager.raft.config import (
    MAX_APPEND_ENTRIES,
    MAX_ENTRY_BYTES,
    MAX_INDEX,
    MAX_SNAPSHOT_BYTES,
    SNAPSHOT_CHUNK_BYTES,
)
from manager.raft.events import RaftRejectReason
from manager.raft.membership import RaftMembership
from manager.raft.messages import (
    Append,
    Body,
    EntryKind,
    PreVote,
    RaftEntry,
    RaftMessage,
    SnapshotChunk,
    Vote,
)
from swarm.errors import WireError

_NUMBERS = {kind: [f.name for f in fields(kind) if f.type == "int"] for kind in get_args(Body)}
"""The names of the integer fields, such as indexes and terms, of each message type."""


def find_fault(message: RaftMessage) -> RaftRejectReason | None:
    """Return the reason why a Raft message is invalid in any state, or None if it is valid."""
    body = message.body
    term = message.term
    if not 0 <= term <= MAX_INDEX:
        return RaftRejectReason.IMPOSSIBLE_TERM
    if not all(0 <= getattr(body, name) <= MAX_INDEX for name in _NUMBERS[type(body)]):
        return RaftRejectReason.IMPOSSIBLE_INDEX
    if isinstance(body, PreVote | Vote) and body.last_term >= term:
        return RaftRejectReason.IMPOSSIBLE_TERM
    if isinstance(body, Append):
        return _find_append_fault(body, term)
    if isinstance(body, SnapshotChunk):
        return _find_chunk_fault(body, term)
    return None


def _find_append_fault(body: Append, term: int) -> RaftRejectReason | None:
    if len(body.entries) > MAX_APPEND_ENTRIES:
        return RaftRejectReason.OVERSIZED
    previous_index = body.prev_index
    previous_term = body.prev_term
    if (body.prev_index == 0) != (body.prev_term == 0):
        return RaftRejectReason.IMPOSSIBLE_INDEX
    for entry in body.entries:
        if entry.index != previous_index + 1 or entry.index > MAX_INDEX:
            return RaftRejectReason.IMPOSSIBLE_INDEX
        if not max(previous_term, 1) <= entry.term <= term:
            return RaftRejectReason.IMPOSSIBLE_TERM
        fault = _find_entry_fault(entry)
        if fault is not None:
            return fault
        previous_index = entry.index
        previous_term = entry.term
    return None if previous_term <= term else RaftRejectReason.IMPOSSIBLE_TERM


def _find_entry_fault(entry: RaftEntry) -> RaftRejectReason | None:
    if entry.kind is EntryKind.MEMBERSHIP:
        try:
            RaftMembership.decode_untrusted(entry.data)
        except WireError:
            return RaftRejectReason.MALFORMED
    elif len(entry.data) > MAX_ENTRY_BYTES:
        return RaftRejectReason.OVERSIZED
    return None


def _find_chunk_fault(body: SnapshotChunk, term: int) -> RaftRejectReason | None:
    if body.total > MAX_SNAPSHOT_BYTES or len(body.data) > SNAPSHOT_CHUNK_BYTES:
        return RaftRejectReason.OVERSIZED
    if not 0 < body.snapshot_term <= term:
        return RaftRejectReason.IMPOSSIBLE_TERM
    if not body.index or body.offset + len(body.data) > body.total:
        return RaftRejectReason.IMPOSSIBLE_INDEX
    if not body.data and body.total:
        return RaftRejectReason.MALFORMED
    return None
