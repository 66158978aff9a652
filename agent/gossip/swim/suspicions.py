"""Decides when a suspected member is declared dead.

In plain SWIM, a member's life depends on gossip delivering its refutation in time. Gossip is slow
when it is congested, and each false death congests it further. So a node also challenges a suspect
directly, and never declares a member dead that answers. The challenge falls within the suspicion
timeout, so a member that is really dead is declared so no later.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from agent.gossip.swim.lifeguard import Suspicion
from agent.gossip.swim.members import SwimMember
from agent.gossip.timers import Timer, Timers

CHALLENGE_AFTER: Final = 0.5
"""The interval between challenges, as a share of the minimum suspicion timeout."""

ANSWER_WITHIN: Final = 0.25
"""The least time that a member gets to answer, as a share of the minimum suspicion timeout."""


@dataclass(slots=True, kw_only=True)
class _Case:
    """A suspicion, and what this node has done about it.

    Attributes:
        seq_no: the sequence number of all challenges, so that a late answer counts too.
        challenged_at: when the first challenge was sent that is still unanswered.
        declared_by: another member that has declared the suspect dead, if there is one.
    """

    member: SwimMember
    suspicion: Suspicion
    seq_no: int
    challenged_at: float | None = None
    declared_by: str = ""
    next_challenge: Timer | None = None
    verdict: Timer | None = None


class Suspicions:
    """The open suspicions of one node.

    Args:
        timers: the node's timers.
        challenge: pings a member with a sequence number, and tells it of the suspicion.
        declare_dead: called with the member, and with the name of another member that declared it
            dead first, or an empty string.
    """

    def __init__(
        self,
        timers: Timers,
        *,
        challenge: Callable[[SwimMember, int], None],
        declare_dead: Callable[[SwimMember, str], None],
    ) -> None:
        self._timers = timers
        self._send_challenge = challenge
        self._declare_dead = declare_dead
        self._cases: dict[str, _Case] = {}
        self._by_seq_no: dict[int, str] = {}

    def __contains__(self, name: str) -> bool:
        return name in self._cases

    def open(self, member: SwimMember, suspicion: Suspicion, seq_no: int) -> None:
        case = self._cases[member.name] = _Case(member=member, suspicion=suspicion, seq_no=seq_no)
        self._by_seq_no[seq_no] = member.name
        self._schedule_challenge(case)

    def close(self, name: str) -> None:
        """End a member's suspicion, if there is one."""
        case = self._cases.pop(name, None)
        if case is not None:
            del self._by_seq_no[case.seq_no]
            _cancel(case.next_challenge, case.verdict)

    def confirm(self, name: str, from_: str) -> bool:
        """Record that another member shares a suspicion. Return whether that is news."""
        case = self._cases[name]
        is_news = case.suspicion.confirm(from_)
        if is_news:
            self._schedule_verdict(case)
        return is_news

    def reported_dead(self, name: str, from_: str) -> None:
        """Follow another member's verdict, as soon as the suspect has failed to answer this node.

        The other member may be overloaded, or may just have returned from a partition.
        """
        case = self._cases[name]
        if case.declared_by:
            return
        case.declared_by = from_
        if case.challenged_at is None:
            self._challenge(case)
        else:
            self._schedule_verdict(case)

    def acknowledged(self, seq_no: int) -> None:
        """Handle an ack, which may answer a challenge."""
        if seq_no in self._by_seq_no:
            self.answered(self._by_seq_no[seq_no])

    def answered(self, name: str) -> None:
        """Start a suspect's timeout again, because it is alive. Only its refutation clears it."""
        case = self._cases.get(name)
        if case is not None:
            case.suspicion.restart(self._timers.now)
            case.challenged_at = None
            case.declared_by = ""
            _cancel(case.verdict)
            self._schedule_challenge(case)

    def _schedule_challenge(self, case: _Case) -> None:
        _cancel(case.next_challenge)
        pause = CHALLENGE_AFTER * case.suspicion.minimum
        case.next_challenge = self._timers.after(pause, lambda: self._challenge(case))

    def _challenge(self, case: _Case) -> None:
        self._send_challenge(case.member, case.seq_no)
        self._schedule_challenge(case)
        if case.challenged_at is None:
            case.challenged_at = self._timers.now
            self._schedule_verdict(case)

    def _schedule_verdict(self, case: _Case) -> None:
        if case.challenged_at is None:
            return
        due = case.challenged_at + ANSWER_WITHIN * case.suspicion.minimum
        if not case.declared_by:
            due = max(due, case.suspicion.deadline)
        _cancel(case.verdict)
        case.verdict = self._timers.at(
            due, lambda: self._declare_dead(case.member, case.declared_by)
        )


def _cancel(*timers: Timer | None) -> None:
    for timer in timers:
        if timer is not None:
            timer.cancel()
