"""Asks the nodes about the addresses and routes that containers have added, for a trace."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from swarm.model import Network
from swarm.reports.facts import (
    ConnectionFacts,
    ForeignKind,
    ForeignQuestion,
    ForeignUse,
    Question,
)
from swarm.settings.bridging import asks_for_bridge
from swarmctl.diagnose.check import Check, failed, first_failure, passed
from swarmctl.diagnose.nodes import Nodes
from swarmctl.diagnose.paths.foreign import Report, describe, judge_networks, judge_unreachable
from swarmctl.diagnose.paths.names import Located, Names

TIMEOUT: Final = 8.0
"""Timeout in seconds for a node to read the configuration of its containers."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ForeignPath:
    """How a container's packets get to an address that no manager has assigned.

    Attributes:
        source: the sending endpoint.
        reports: the source's route through a container, or the containers that have the address.
            On a bridged network, it is empty if neither was found.
        limit: why not all nodes were asked, or empty.
    """

    source: Located
    is_bridged: bool
    reports: Sequence[Report]
    limit: str = ""

    @property
    def _use(self) -> ForeignUse | None:
        return self.reports[0].facts.uses[0] if self.reports else None

    @property
    def holder(self) -> str:
        """The assigned address of the container that receives the packets, or "" if unknown."""
        use = self._use
        return "" if use is None else use.via or use.own_address

    @property
    def hops(self) -> list[Check]:
        """The first hops on a bridged network."""
        network = f"bridged network {self.source.endpoint.network}"
        return [
            passed("gateway" if use.via else "added", f"{describe(report.node, use)}, on {network}")
            for report in self.reports
            for use in report.facts.uses
        ]

    def judge_destination(self, address: str, port: int, tried: ConnectionFacts) -> Check:
        """Evaluate the attempt to reach the address on a bridged network."""
        what = f"port {port} of {address}" if port else address
        network = self.source.endpoint.network
        if not tried.error:
            return passed("destination", f"{what} answers on bridged network {network}")
        text = f"{what} does not answer ({tried.error})"
        use = self._use
        if use is None:
            where = "on this node " if self.limit else ""
            text += f", and no container {where}has it on bridged network {network}"
            fix = (
                "start that container, or add the address to one. Added addresses do not work on"
                " Docker Swarm nodes"
            )
            return failed("destination", text, fix, "outside")
        if use.via_service:
            fix = (
                f"{use.via} is the virtual address of service {use.via_service}, and cannot be a"
                f" next hop: use a task's address, which the name tasks.{use.via_service} resolves"
                " to. The service label overswarm.address.1 keeps that address fixed"
            )
        elif use.kind == ForeignKind.ROUTE:
            fix = (
                f"the gateway {use.via} must exist, and needs net.ipv4.ip_forward=1 (or its IPv6"
                f" counterpart) and a route to {address}, which needs a route back or masquerading"
            )
        else:
            fix = (
                f"check that only one container has the address, that {use.container} has a route"
                " back through it, and that a process there listens on it"
            )
        return failed("destination", text, fix, "no-answer")


def ask_foreign(nodes: Nodes, question: ForeignQuestion, *node_ids: str) -> list[Report]:
    """Return the answers of some or all nodes. Other checks report the nodes that give none."""
    answers = nodes.ask(Question(foreign=question), *node_ids, timeout=TIMEOUT)
    return [Report(answer.node, facts) for answer in answers for facts in answer.facts.foreign]


def find_path(nodes: Nodes, sources: Sequence[Located], address: str) -> ForeignPath | None:
    """Find out whether a source's packets to an address depend on something that was added."""
    first = sources[0]
    own = {
        source.endpoint.network_id: source
        for source in sources
        if (source.node, source.endpoint.container) == (first.node, first.endpoint.container)
    }
    if not first.node_id:
        return None
    ids = tuple(source.endpoint.endpoint_id for source in own.values())
    question = ForeignQuestion(endpoint_ids=ids, address=address)
    for report in ask_foreign(nodes, question, first.node_id):
        facts = report.facts
        reports = [report]
        if not facts.uses:
            holders = ask_foreign(nodes, ForeignQuestion(address=address))
            reports = [found for found in holders if found.facts.network_id == facts.network_id]
        reports = [found for found in reports if found.facts.uses]
        is_on_segment = facts.bridged and _is_in(address, facts.subnets)
        if facts.network_id in own and (reports or is_on_segment):
            source = own[facts.network_id]
            return ForeignPath(
                source=source, is_bridged=facts.bridged, reports=reports, limit=nodes.limit
            )
    return None


def judge_from_docker_node(
    sources: Iterable[Located], networks: Iterable[Network], address: str
) -> list[Check]:
    """Explain a trace from a Docker Swarm node to an unassigned address of a bridged network.

    Other addresses give no hops.
    """
    by_network = {source.endpoint.network_id: source for source in sources}
    for network in networks:
        source = by_network.get(network.id)
        if source is None or network.ipam is None or not asks_for_bridge(network.spec):
            continue
        pools = network.ipam.configs
        is_gateway = any(pool.gateway == address for pool in pools)
        if not is_gateway and _is_in(address, (pool.subnet for pool in pools)):
            text = (
                f"no container was assigned {address} on bridged network {source.endpoint.network},"
                f" and added addresses cannot be reached from {source.node}, a Docker Swarm node"
            )
            fix = (
                "use the container's name or assigned address, move the client to an Overswarm"
                f" node, or run 'swarm migrate' on {source.node}"
            )
            return [failed("destination", text, fix, "outside")]
    return []


def judge_source_address(nodes: Nodes, address: str) -> list[Check]:
    """Explain a trace from an address that a container has added. Other addresses give no hops."""
    for report in ask_foreign(nodes, ForeignQuestion(address=address)):
        for use in report.facts.uses:
            if not report.facts.bridged:
                return [judge_unreachable([report])]
            fix = f"trace from {use.container} instead, or to {address}"
            return [failed("source", describe(report.node, use), fix, "unknown-name")]
    return []


def judge_ends(nodes: Nodes, names: Names, hops: Iterable[Check]) -> list[Check]:
    """Warn of the packets that a router drops for either end of a trace, on the traced network."""
    failure = first_failure(hops)
    if failure is not None and failure.name not in {"container", "process"}:
        return []  # the packets do not get that far
    ends = [end for end in names.pairs[0] if end.node_id and not end.endpoint.remote]
    if not ends:
        return []
    question = ForeignQuestion(endpoint_ids=tuple(end.endpoint.endpoint_id for end in ends))
    reports = ask_foreign(nodes, question, *{end.node_id for end in ends})
    return list(judge_networks(report for report in reports if report.facts.uses))


def _is_in(address: str, subnets: Iterable[str]) -> bool:
    try:
        return any(ipaddress.ip_address(address) in ipaddress.ip_network(net) for net in subnets)
    except ValueError:  # a node's answer is untrusted input
        return False
