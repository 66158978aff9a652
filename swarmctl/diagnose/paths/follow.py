"""Has the nodes send test packets and follow them, for ``swarm trace`` and the doctor.

The nodes first watch the namespaces on the path, then send, and finally report what they have seen.
"""

from __future__ import annotations

import contextlib
import secrets
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from enum import Enum, auto
from typing import Final

from swarm.errors import SwarmError
from swarm.reports.facts import Question
from swarm.reports.packets import (
    MAX_PACKETS,
    TOKEN_BITS,
    Hook,
    Namespace,
    Packet,
    ReplyFacts,
    SendQuestion,
    Sighting,
    WatchedNamespace,
    WatchQuestion,
    WatchStep,
)
from swarmctl.diagnose.nodes import Nodes
from swarmctl.diagnose.paths.packets import Hop, Journey, Outcome, Seen

ANSWER_SECONDS: Final = 1.5
"""How long a sender waits for the answer to a test packet."""

PAUSES: Final = (0.05, 0.25, 1.0, 2.0)
"""Seconds before each further look for a UDP packet or a held one that is under way.

They outlast a neighbour lookup, so that no delayed packet arrives after the watch has ended.
"""

MAX_WATCHED_PACKETS: Final = MAX_PACKETS // 2
"""Maximum number of packets in a watched run. A node reads only so many trace events at a time."""

_NOT_WATCHED: Final = "the path was not watched"

_Key = tuple[str, Namespace]


class _Detail(Enum):
    """What is traced in a run. Its packets need the same, because a watch traces all of them."""

    NONE = auto()
    ARRIVALS = auto()
    """Only the arrival in the routers that must be watched."""
    HOOKS = auto()
    """All hooks of the hops that must be watched."""
    PATH = auto()
    """All hooks of all hops."""


def follow(nodes: Nodes, journeys: Sequence[Journey], *, is_thorough: bool) -> list[Outcome]:
    """Send the packets, and return the outcomes in their order.

    Unless ``is_thorough``, only the hops that a packet requires are watched. That is quicker, but
    does not show where a packet ends.
    """
    groups: dict[_Detail, dict[int, Journey]] = {detail: {} for detail in _Detail}
    for position, journey in enumerate(journeys):
        groups[_Detail.PATH if is_thorough else _required_detail(journey)][position] = journey

    def send(detail: _Detail) -> dict[int, Outcome]:
        own = list(groups[detail].values())
        size = MAX_PACKETS if detail is _Detail.NONE else MAX_WATCHED_PACKETS
        outcomes = []
        for start in range(0, len(own), size):
            outcomes += _Run(nodes, own[start : start + size], detail).outcomes()
        return dict(zip(groups[detail], outcomes, strict=True))

    # Watched runs take turns, because a node has only a few watches for all commands.
    with ThreadPoolExecutor(max_workers=1) as pool:
        unwatched = pool.submit(send, _Detail.NONE)
        watched = send(_Detail.PATH) | send(_Detail.HOOKS) | send(_Detail.ARRIVALS)
    by_position = watched | unwatched.result()
    return [by_position[position] for position in range(len(journeys))]


def _required_detail(journey: Journey) -> _Detail:
    if not journey.watched:
        return _Detail.NONE
    is_answered = journey.packet.protocol != "udp" and journey.hold is None
    only_routers = all(hop.namespace.network_id for hop in journey.watched)
    return _Detail.ARRIVALS if is_answered and only_routers else _Detail.HOOKS


class _Run:
    """Packets that are sent at the same time."""

    def __init__(self, nodes: Nodes, journeys: Sequence[Journey], detail: _Detail) -> None:
        self._nodes = nodes
        self._is_thorough = detail is _Detail.PATH
        self._is_brief = detail is _Detail.ARRIVALS
        # The highest numbers are left out, because TCP acknowledges the next one.
        self._number = (1 + secrets.randbelow((1 << 32 - TOKEN_BITS) - 2)) << TOKEN_BITS
        self._journeys = {self._number + 2 * index: it for index, it in enumerate(journeys)}
        self._wanted = self._namespaces_to_watch()
        self._unwatched: dict[_Key, str] = {}
        self._sightings: dict[tuple[_Key, int, bool], Sighting] = {}
        self._seen_tokens: set[int] = set()
        self._replies: dict[int, ReplyFacts] = {}
        self._unsent: dict[int, str] = {}

    def outcomes(self) -> list[Outcome]:
        try:
            self._watch(WatchStep.START)
            self._send()
            self._watch(WatchStep.READ)
            for pause in PAUSES:
                if not any(map(self._is_under_way, self._journeys)):
                    break
                time.sleep(pause)
                self._watch(WatchStep.READ)
        finally:
            with contextlib.suppress(SwarmError):  # A watch also ends by itself.
                self._watch(WatchStep.STOP)
        return [self._outcome(token) for token in self._journeys]

    def _namespaces_to_watch(self) -> dict[str, dict[Namespace, WatchedNamespace]]:
        wanted: dict[str, dict[Namespace, WatchedNamespace]] = defaultdict(dict)
        for token, journey in self._journeys.items():
            for hop in journey.path if self._is_thorough else journey.watched:
                on_node = wanted[hop.node_id]
                watched = on_node.get(hop.namespace) or WatchedNamespace(
                    namespace=hop.namespace, is_brief=self._is_brief
                )
                if journey.steering and journey.steering[0] == hop:
                    backend = replace(journey.steering[1], token=token)
                    watched = replace(watched, steered=(*watched.steered, backend))
                if journey.hold == hop:
                    watched = replace(watched, held=(*watched.held, token))
                on_node[hop.namespace] = watched
        return wanted

    def _watch(self, step: WatchStep) -> None:
        questions = {}
        for node_id, wanted in self._wanted.items():
            namespaces = tuple(wanted.values()) if step is WatchStep.START else ()
            watch = WatchQuestion(run=self._number, step=step, namespaces=namespaces)
            questions[node_id] = Question(watch=watch)
        for answer in self._nodes.ask_each(questions):
            facts = answer.facts.watch
            if step is WatchStep.STOP:
                continue
            if facts is None:
                for namespace in self._wanted[answer.node_id]:
                    self._unwatched.setdefault((answer.node_id, namespace), answer.error)
                continue
            for unwatched in facts.unwatched:
                self._unwatched[answer.node_id, unwatched.namespace] = unwatched.error
            for seen in facts.sightings:
                self._sightings[(answer.node_id, seen.namespace), seen.token, seen.is_reply] = seen
                self._seen_tokens.add(seen.token)

    def _send(self) -> None:
        packets: dict[str, list[Packet]] = defaultdict(list)
        for token, journey in self._journeys.items():
            if reason := self._why_unwatched(journey.watched):
                self._unsent[token] = reason
            else:
                packet = replace(journey.packet, token=token, is_held=journey.is_held_locally)
                packets[journey.path[0].node_id].append(packet)
        questions = {
            node_id: Question(send=SendQuestion(packets=tuple(own), seconds=ANSWER_SECONDS))
            for node_id, own in packets.items()
        }
        for answer in self._nodes.ask_each(questions):
            tokens = [packet.token for packet in packets[answer.node_id]]
            if len(answer.facts.replies) != len(tokens):
                self._unsent |= dict.fromkeys(tokens, f"{answer.node}: {answer.error}")
                continue
            for token, reply in zip(tokens, answer.facts.replies, strict=True):
                self._replies[token] = reply
                if reply.error and not reply.has_no_route:
                    self._unsent[token] = f"{answer.node}: {reply.error}"

    def _why_unwatched(self, hops: Iterable[Hop]) -> str:
        reasons = (
            f"{hop.node}: {self._unwatched[hop.key]}" for hop in hops if hop.key in self._unwatched
        )
        return next(reasons, "")

    def _is_under_way(self, token: int) -> bool:
        journey = self._journeys[token]
        if journey.packet.protocol != "udp" and not journey.is_held_locally:
            return False
        outcome = self._outcome(token)
        if outcome.untested or outcome.answer.error:
            return False
        has_ended = any(
            seen.drop or seen.is_held or seen.routing_fault or seen.hook == Hook.DELIVERED
            for _, seen in outcome.there
        )
        return not has_ended

    def _outcome(self, token: int) -> Outcome:
        journey = self._journeys[token]
        blind_spot = self._why_unwatched(journey.path) if self._is_thorough else _NOT_WATCHED
        hops = journey.path if token in self._seen_tokens else ()
        return Outcome(
            journey=journey,
            answer=self._replies.get(token, ReplyFacts()),
            there=_seen(self._sightings, hops, token, is_reply=False),
            back=_seen(self._sightings, reversed(hops), token, is_reply=True),
            untested=self._unsent.get(token) or self._why_unwatched(journey.watched),
            blind_spot=blind_spot,
        )


def _seen(
    sightings: Mapping[tuple[_Key, int, bool], Sighting],
    hops: Iterable[Hop],
    token: int,
    *,
    is_reply: bool,
) -> list[Seen]:
    found = ((hop, sightings.get((hop.key, token, is_reply))) for hop in hops)
    return [Seen(hop, sighting) for hop, sighting in found if sighting is not None]
