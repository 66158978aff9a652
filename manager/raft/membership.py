"""The membership of a Raft group, and the rules for changing it.

Each change adds, promotes, updates or removes one member, so any majority before the change shares
a member with any majority after it. Source: Ongaro's dissertation, sections 4.1 and 4.2.
"""

from __future__ import annotations

import enum
import json
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from types import MappingProxyType
from typing import Any

from manager.raft.config import MAX_MEMBERS, MAX_REMOVED, MAX_TEXT_BYTES, MAX_VOTERS
from manager.raft.errors import ConfChangeRejectedError, ConfChangeRejection
from manager.replication import LogMember
from swarm.errors import WireError

MAX_MEMBERSHIP_BYTES = 1024 + MAX_MEMBERS * (12 * MAX_TEXT_BYTES + 64) + 20 * MAX_REMOVED
"""Maximum size of an encoded membership, in bytes."""

_VERSION = 1


class ConfChangeType(enum.Enum):
    """The supported membership changes."""

    ADD_LEARNER = "add-learner"
    PROMOTE = "promote"
    UPDATE = "update"
    REMOVE = "remove"


@dataclass(frozen=True, slots=True, kw_only=True)
class ConfChange:
    """One membership change. ADD_LEARNER uses ``node_id`` and ``addr``, UPDATE only ``addr``."""

    kind: ConfChangeType
    raft_id: int
    node_id: str = ""
    addr: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class RaftMembership:
    """The members of a Raft group at a given log index.

    Each membership entry in the log holds the complete list.
    """

    members: Mapping[int, LogMember] = field(default_factory=dict)
    removed: frozenset[int] = frozenset()
    """The Raft IDs of removed members, which may never rejoin."""
    voters: frozenset[int] = field(init=False, compare=False)

    def __post_init__(self) -> None:
        voters = frozenset(
            raft_id for raft_id, member in self.members.items() if not member.learner
        )
        object.__setattr__(self, "members", MappingProxyType(dict(sorted(self.members.items()))))
        object.__setattr__(self, "voters", voters)

    @property
    def quorum(self) -> int:
        """Number of voters that form a majority."""
        return len(self.voters) // 2 + 1

    def quorum_value(self, values: Mapping[int, int]) -> int:
        """Return the highest value that a majority of the voters has reached, or 0.

        Applied to match indexes, this is the commit index.
        """
        descending = sorted((values.get(voter, 0) for voter in self.voters), reverse=True)
        return descending[self.quorum - 1] if descending else 0

    def vote_result(self, votes: Mapping[int, bool]) -> bool | None:
        """Return True if a candidate has won, False if it has lost, or None if undecided."""
        answers = [votes[voter] for voter in self.voters if voter in votes]
        if answers.count(True) >= self.quorum:
            return True
        if len(self.voters) - answers.count(False) < self.quorum:
            return False
        return None

    def apply(self, change: ConfChange) -> RaftMembership:
        """Return the membership after a change.

        Raises:
            ConfChangeRejectedError: KNOWN, REMOVED, FULL, UNKNOWN, NOT_LEARNER or LAST_VOTER.
        """
        raft_id = change.raft_id
        member = self.members.get(raft_id)
        if change.kind is ConfChangeType.ADD_LEARNER:
            if member is not None:
                raise ConfChangeRejectedError(ConfChangeRejection.KNOWN, raft_id)
            if raft_id in self.removed:
                raise ConfChangeRejectedError(ConfChangeRejection.REMOVED, raft_id)
            if len(self.members) >= MAX_MEMBERS or len(self.removed) >= MAX_REMOVED:
                raise ConfChangeRejectedError(ConfChangeRejection.FULL, raft_id)
            return self._with(
                LogMember(raft_id=raft_id, node_id=change.node_id, addr=change.addr, learner=True)
            )
        if member is None:
            raise ConfChangeRejectedError(ConfChangeRejection.UNKNOWN, raft_id)
        if change.kind is ConfChangeType.UPDATE:
            return self._with(replace(member, addr=change.addr))
        if change.kind is ConfChangeType.PROMOTE:
            if not member.learner:
                raise ConfChangeRejectedError(ConfChangeRejection.NOT_LEARNER, raft_id)
            if len(self.voters) >= MAX_VOTERS:
                raise ConfChangeRejectedError(ConfChangeRejection.FULL, raft_id)
            return self._with(replace(member, learner=False))
        if self.voters == {raft_id}:
            raise ConfChangeRejectedError(ConfChangeRejection.LAST_VOTER, raft_id)
        rest = dict(self.members)
        del rest[raft_id]
        return RaftMembership(members=rest, removed=self.removed | {raft_id})

    def reduced_to(self, member: LogMember) -> RaftMembership:
        """Return a membership with everyone except ``member`` removed, for disaster recovery."""
        others = frozenset(self.members) - {member.raft_id}
        return RaftMembership(members={member.raft_id: member}, removed=self.removed | others)

    def _with(self, member: LogMember) -> RaftMembership:
        return replace(self, members={**self.members, member.raft_id: member})

    def encode(self) -> bytes:
        """Return the membership as JSON; equal memberships give equal bytes."""
        members = [
            [member.raft_id, member.node_id, member.addr, member.learner]
            for member in self.members.values()
        ]
        value = [_VERSION, members, sorted(self.removed)]
        return json.dumps(value, separators=(",", ":")).encode()

    @classmethod
    def decode_untrusted(cls, data: bytes) -> RaftMembership:
        """Decode and validate a membership from its JSON form.

        Raises:
            WireError: malformed, of another version, or larger than the limits in ``config``.
        """
        if len(data) > MAX_MEMBERSHIP_BYTES:
            raise WireError(f"A membership of {len(data)} bytes is too large.")
        try:
            value = json.loads(data)
        except (ValueError, RecursionError) as cause:
            raise WireError("A membership is not valid JSON.") from cause
        if not isinstance(value, list) or len(value) != 3 or value[0] != _VERSION:
            raise WireError("A membership has an unknown format or version.")
        _, members, removed = value
        if not isinstance(members, list) or len(members) > MAX_MEMBERS:
            raise WireError("A membership has too many members.")
        if not isinstance(removed, list) or len(removed) > MAX_REMOVED:
            raise WireError("A membership has too many removed members.")
        if not all(_is_id(item) for item in removed):
            raise WireError("The raft id of a removed member is out of range.")
        try:
            decoded = {member.raft_id: member for member in map(_decode_member, members)}
        except UnicodeEncodeError as cause:
            raise WireError("A member contains text that is not valid Unicode.") from cause
        if len(decoded) != len(members) or not decoded.keys().isdisjoint(removed):
            raise WireError("A membership contains a raft id twice.")
        return cls(members=decoded, removed=frozenset(removed))


def _decode_member(item: Any) -> LogMember:
    match item:
        case [raft_id, str(node_id), str(addr), bool(learner)] if (
            _is_id(raft_id)
            and len(node_id.encode()) <= MAX_TEXT_BYTES
            and len(addr.encode()) <= MAX_TEXT_BYTES
        ):
            return LogMember(raft_id=raft_id, node_id=node_id, addr=addr, learner=learner)
    raise WireError("A member has an unknown format.")


def _is_id(value: Any) -> bool:
    return type(value) is int and 0 < value < 2**63
