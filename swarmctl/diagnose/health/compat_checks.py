"""Compatibility with 0.3 and earlier: reports what an upgrade from them leaves unprotected.

This module does no I/O.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping

from swarm.linux.firewall import ACCEPT, DROP, Filter, Packet, Rule
from swarm.reports.facts import NodeFacts
from swarmctl.diagnose.check import Check, warning


def judge_confinement(answers: Mapping[str, NodeFacts]) -> Iterator[Check]:
    """Yield a warning for each weakly isolated container. ``answers`` is keyed by host name."""
    for node, facts in answers.items():
        for container, service in sorted(facts.unconfined.items()):
            if service:
                remedy = f"swarm service update --force {shlex.quote(service)}"
            else:
                # Up to release 0.5, there is no "swarm process" command.
                remedy = (
                    f"on {node}, save its files, run 'swarm rm -f {shlex.quote(container)}', "
                    "and start it again"
                )
            yield warning(
                "confinement",
                f"container {container} on {node} was created before release 0.4.0, "
                "so root in it can read and write the host's disks",
                remedy,
            )


def bypassed_allowlist(table: Filter, packet: Packet) -> Iterator[Check]:
    """Warn about a FORWARD allowlist that is bypassed because the agent's rules accept first.

    Up to release 0.3, a final jump to a refusing chain closed the routing mesh.
    """
    reached = table.walk(packet)
    if not any(map(_is_allowlist_entry, reached)):
        return
    for rule in table.chains.get("FORWARD", ()):
        if rule in reached or rule.conditions:
            continue
        if table.starting_at(rule.target).verdict({}) == DROP:
            yield warning(
                "firewall",
                f"{table.describe(rule)} does not close published ports,"
                " as it did in release 0.3.0",
                "drop unwanted clients in DOCKER-USER, or set the label overswarm.clients.PORT",
            )


def _is_allowlist_entry(rule: Rule) -> bool:
    if rule.target != ACCEPT or rule.chain.startswith("DOCKER"):
        return False
    return rule.tests("saddr") or rule.tests("dport")
