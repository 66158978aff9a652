"""Combines the flows of all nodes.

Each connection is recorded by one node, so their counts add up.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from swarm.client import Client
from swarm.model import Network, TaskState
from swarm.reports.facts import Question
from swarm.reports.flows import FlowFacts, FlowKey, FlowsQuestion, RecordingFacts
from swarm.settings.policy import Mode, mode_of
from swarm.util.durations import SECOND
from swarmctl.diagnose.nodes import TIMEOUT, Answer, Nodes
from swarmctl.text import natural, printable

FULL_INTERVAL: Final = 60.0
"""Seconds between full polls. The polls in between fetch only the flows that have changed."""

_OVERLAP: Final = 5.0
"""Seconds by which polls overlap, to allow for rounded kernel timestamps and request latency."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Gap:
    """A reason why flows may be missing.

    Attributes:
        text: the message for the user, without a full stop.
        network_id: the network that is affected; None for all, and empty for outbound connections.
        until: when the latest missing connection was made, in nanoseconds since the epoch; None if
            unknown.
    """

    text: str
    network_id: str | None = None
    until: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Observed:
    """The flows recorded in a cluster, with any known gaps in the record.

    Attributes:
        flows: all flows, in display order.
        new: the connections since the previous poll.
        names: the network names by ID.
        networks: the network objects, or None if this node cannot query the managers.
        gaps: why flows may be missing.
    """

    flows: tuple[FlowFacts, ...] = ()
    new: tuple[FlowFacts, ...] = ()
    names: Mapping[str, str] = field(default_factory=dict)
    networks: tuple[Network, ...] | None = None
    gaps: tuple[Gap, ...] = ()

    def only(self, network_ids: Iterable[str] | None = None, since: int = 0) -> Observed:
        """Return a copy limited to the given networks (None for all) and times from ``since``."""
        wanted = None if network_ids is None else set(network_ids)

        def is_wanted(flow: FlowFacts) -> bool:
            return flow.last_seen >= since and (wanted is None or flow.key.network_id in wanted)

        def is_relevant(gap: Gap) -> bool:
            if gap.until is not None and gap.until < since:
                return False
            return wanted is None or gap.network_id is None or gap.network_id in wanted

        gaps = tuple(filter(is_relevant, self.gaps))
        flows = tuple(filter(is_wanted, self.flows))
        new = tuple(filter(is_wanted, self.new))
        return replace(self, flows=flows, new=new, gaps=gaps)


class Collector:
    """Polls the nodes for flows, keeping the last report of any node that stops responding."""

    def __init__(self) -> None:
        self._flows: dict[str, dict[FlowKey, FlowFacts]] = {}  # by node id
        self._last_poll = 0.0
        self._next_full = 0.0

    def poll(self, client: Client, timeout: float = TIMEOUT) -> Observed:
        """Fetch the flows of all nodes, or only the local ones on a worker. Raises SwarmError."""
        nodes = Nodes(client)
        now = time.monotonic()
        is_full = now >= self._next_full
        within = 0 if is_full else now - self._last_poll + _OVERLAP
        question = FlowsQuestion(within=within)
        able = [node.id for node in nodes.all if not nodes.is_docker_engine(node.id)]
        answers = list(
            nodes.ask(Question(flows=question), *(able or [nodes.local]), timeout=timeout)
        )
        self._last_poll = now
        if any(answer.error for answer in answers):
            self._next_full = now
        elif is_full:
            self._next_full = now + FULL_INTERVAL
        if nodes.limit:
            gap = Gap(text=f"only this node was asked, because {nodes.limit}")
            return self.combine(answers, is_full=is_full, gaps=[gap])
        networks = tuple(client.networks())
        gaps = list(_unrecorded(client, nodes, networks))
        return self.combine(answers, is_full=is_full, networks=networks, gaps=gaps)

    def combine(
        self,
        answers: Iterable[Answer],
        *,
        is_full: bool = True,
        networks: tuple[Network, ...] | None = None,
        gaps: Iterable[Gap] = (),
    ) -> Observed:
        """Merge the answers to one poll. Unless ``is_full``, they contain only changed flows."""
        answers = sorted(answers, key=lambda answer: natural(answer.node))
        new = []
        for answer in answers:
            new += self._update(answer, is_full=is_full)
        node_ids = [answer.node_id for answer in answers if answer.node_id in self._flows]
        self._flows = {node_id: self._flows[node_id] for node_id in node_ids}
        names = {}
        if networks is None:
            for answer in answers:
                for recording in answer.facts.recordings:
                    names[recording.network_id] = recording.network
        else:  # prefer the managers' list, because nodes also report removed networks
            names = {network.id: network.spec.annotations.name for network in networks}
        names[""] = ""  # outbound connections
        known: list[FlowFacts] = []
        for flows in self._flows.values():
            known.extend(flows.values())
        all_gaps = list(gaps)
        for answer in answers:
            all_gaps.extend(_gaps(answer, names))
        return Observed(
            flows=_summed(known, names),
            new=_summed(new, names),
            names=names,
            networks=networks,
            gaps=tuple(all_gaps),
        )

    def _update(self, answer: Answer, *, is_full: bool) -> list[FlowFacts]:
        """Store a node's flows, and return the connections made since the previous poll."""
        if answer.error:
            return []
        before = self._flows.get(answer.node_id)
        reported = {flow.key: flow for flow in answer.facts.flows}
        self._flows[answer.node_id] = reported if is_full else {**(before or {}), **reported}
        if before is None:
            return [] if is_full else list(reported.values())  # the node has just joined
        new = []
        for key, flow in reported.items():
            old = before.get(key)
            added = flow.connections
            if old is not None and old.first_seen == flow.first_seen:
                added -= old.connections
            if added > 0:
                new.append(replace(flow, connections=added))
        return new


def server_text(key: FlowKey) -> str:
    """Return a flow's server for display, preferring the hostnames that the client looked up."""
    return ", ".join(key.server_names) or key.server


def by_name(flows: Iterable[FlowFacts], names: Mapping[str, str]) -> tuple[FlowFacts, ...]:
    """Merge the flows to different addresses of one hostname.

    ``names`` maps network IDs to names.
    """
    named = (replace(flow, key=replace(flow.key, server=server_text(flow.key))) for flow in flows)
    return _summed(named, names)


def _summed(flows: Iterable[FlowFacts], names: Mapping[str, str]) -> tuple[FlowFacts, ...]:
    """Merge flows with the same key and sort them, dropping those on unknown networks."""
    sums: dict[FlowKey, FlowFacts] = {}
    for flow in flows:
        if flow.key.network_id in names:
            sums[flow.key] = flow.plus(sums[flow.key]) if flow.key in sums else flow

    def order(flow: FlowFacts) -> tuple[object, ...]:
        key = flow.key
        network = not key.network_id, names[key.network_id]
        return network, key.client, key.server, key.protocol, key.port, flow.last_seen

    return tuple(sorted(sums.values(), key=order))


def _gaps(answer: Answer, names: Mapping[str, str]) -> Iterator[Gap]:
    node = printable(answer.node)
    if answer.error:
        yield Gap(text=f"the flows of {node} are missing: {printable(answer.error)}")
    for recording in answer.facts.recordings:
        if recording.network_id in names:
            yield from _recording_gaps(node, recording, names[recording.network_id])


def _recording_gaps(node: str, recording: RecordingFacts, network: str) -> Iterator[Gap]:
    where = f"on {printable(network)}" if recording.network_id else "to the outside"
    if recording.error:
        text = f"{node} cannot read its connections {where}: {printable(recording.error)}"
        yield Gap(text=text, network_id=recording.network_id)
    if recording.last_lost:
        when = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(recording.last_lost // SECOND + 1))
        noun = "connection" if recording.lost == 1 else "connections"
        count = f"{recording.lost} {noun}"
        if recording.lost:
            what = f"reached a limit, and has no record of {count}"
        else:
            what = "has lost its record of connections"
        text = f"{node} {what} {where} before {when}"
        yield Gap(text=text, network_id=recording.network_id, until=recording.last_lost)


def _unrecorded(client: Client, nodes: Nodes, networks: Iterable[Network]) -> Iterator[Gap]:
    """Yield a gap for each Docker node that uses a network with a policy."""
    unable = {node.id for node in nodes.all if nodes.is_docker_engine(node.id)}
    recorded = {
        network.id: network.spec.annotations.name
        for network in networks
        if mode_of(network.spec.annotations.labels) is not Mode.OPEN
    }
    if not unable or not recorded:
        return
    places = set()
    for task in client.tasks(node_ids=unable):
        if task.desired_state > TaskState.RUNNING:
            continue
        for attachment in task.networks:
            if attachment.network.id in recorded:
                places.add((task.node_id, attachment.network.id))
    for node_id, network_id in sorted(places):
        text = (
            f"{printable(nodes.name(node_id))} has containers on {recorded[network_id]}, but runs"
            " a Docker engine, which records no flows"
        )
        yield Gap(text=text, network_id=network_id)
