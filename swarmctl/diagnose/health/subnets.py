"""Reports overlay networks that overlap the engines' local networks. This does no I/O."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from dataclasses import replace
from ipaddress import ip_network
from typing import Final

from swarm.model import Network
from swarm.reports.overlaps import SubnetOverlap
from swarmctl.diagnose.check import Check, note, warning
from swarmctl.diagnose.health.cluster_facts import ClusterFacts

MAX_OVERLAPS: Final = 5
"""Maximum number of overlaps with local networks that are listed for one node."""


def judge_subnets(facts: ClusterFacts) -> Iterator[Check]:
    """Yield the overlaps with each node's local networks."""
    for node, answer in sorted(facts.answers.items()):
        overlaps = sorted(answer.overlaps, key=lambda overlap: not overlap.is_gateway_bridge)
        for overlap in overlaps[:MAX_OVERLAPS]:
            yield _judge_local_network(node, _named(overlap, facts.networks))
        if others := overlaps[MAX_OVERLAPS:]:
            text = f"{node}: more overlaps with local networks: {len(others)}"
            yield note("subnets", text, "resolve those above, and run 'swarm doctor' again")


def _judge_local_network(node: str, overlap: SubnetOverlap) -> Check:
    problem = overlap.problem
    if overlap.is_gateway_bridge:
        text = f"{node}: {problem.text}, so containers that use that overlay may not start there"
        check = warning("subnets", text, problem.remedy)
    else:
        check = note(
            "subnets", f"{node}: {problem.text}, so no container can use both", problem.remedy
        )
    return replace(check.verbatim(), title=f"networks overlap on {node}")


def _named(overlap: SubnetOverlap, networks: Iterable[Network]) -> SubnetOverlap:
    """Add the overlay network's name, which a node knows only if it can use the network."""
    if overlap.overlay_network:
        return overlap
    for network in networks:
        for config in network.ipam.configs if network.ipam else ():
            with contextlib.suppress(ValueError):  # the node's answer is untrusted
                if ip_network(config.subnet, strict=False).overlaps(
                    ip_network(overlap.overlay_subnet)
                ):
                    name = network.spec.annotations.name
                    return replace(overlap, overlay_network=name, overlay_subnet=config.subnet)
    return overlap
