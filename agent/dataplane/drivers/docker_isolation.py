"""Reads the iptables chains that isolate Docker's bridges, and adds ``gw0`` to them.

Up to Docker 28, packets from one of its bridges jump from the first stage to the second, which
drops those for another bridge. Ours take the same jump, in two places:

- In the first stage. It follows the exceptions of the user and of routed networks, and precedes the
  rules that open a published port at the container's own address.
- In FORWARD, before our accept rules. dockerd empties the first stage whenever it starts, so this
  rule keeps unpublished ports closed until the agent has restored the other.

Source: moby 28 ``libnetwork/drivers/bridge/internal/iptabler/network.go`` (``setINC``).
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from agent.dataplane.drivers import iptables
from agent.dataplane.plan.objects import IsolationRule
from swarm.errors import HostError
from swarm.linux.firewall import DROP, Rule
from swarm.linux.firewall_reader import read_iptables_chain
from swarm.linux.iptables import FAMILIES, ISOLATION_STAGE_1, ISOLATION_STAGE_2, run_iptables
from swarm.linux.nftables import Nftables

CHAINS: Final = (ISOLATION_STAGE_1, "FORWARD")
"""The chains that get a rule of ours."""

_INPUT_INTERFACE: Final = re.compile(r"(?<!! )-i (\S+)")


class DockerIsolation(NamedTuple):
    """The state of Docker's isolation chains in one iptables backend.

    Attributes:
        is_used: whether both stages exist. Our rule keeps Docker 29 from deleting the second.
        bridges: the names of the isolated bridges.
        rules: our rules that are in effect.
    """

    program: str
    is_used: bool
    bridges: frozenset[str]
    rules: tuple[IsolationRule, ...]


def read(version: int, nft: Nftables) -> Iterator[DockerIsolation]:
    """Yield the state of each backend that has the chains. Raises HostError."""

    def has_chain(program: str, chain: str) -> bool:
        if program.endswith("-nft"):
            return nft.has_chain(FAMILIES[version], "filter", chain)
        return _has_legacy_chain(program, chain)

    for program in iptables.programs(version, nft):
        if not has_chain(program, ISOLATION_STAGE_2):
            continue
        is_used = has_chain(program, ISOLATION_STAGE_1)
        first_stage = read_iptables_chain(program, ISOLATION_STAGE_1) if is_used else []
        forward = read_iptables_chain(program, "FORWARD")
        ours = (*_in_effect(program, first_stage), *_in_effect(program, forward))
        yield DockerIsolation(program, is_used, frozenset(_bridges(first_stage)), ours)


def change(rule: IsolationRule, *, put: bool) -> None:
    """Add or delete a rule. Raises HostError."""
    text = iptables.isolation_text(rule.match)
    rules = read_iptables_chain(rule.program, rule.chain)
    if put and rule in _in_effect(rule.program, rules):
        return
    for existing in rules:
        if existing.text == text:
            run_iptables(rule.program, "-D", rule.chain, *text.split())
    if put:
        run_iptables(rule.program, "-I", rule.chain, str(_end(rules) + 1), *text.split())


def _has_legacy_chain(program: str, chain: str) -> bool:
    try:
        run_iptables(program, "-S", chain)
    except HostError as error:
        if "No chain" not in str(error):  # The exit status does not tell this from other errors.
            raise
        return False
    return True


def _end(rules: Sequence[Rule]) -> int:
    """Return the index of the first rule that our rule must precede, or else the chain's length."""
    for index, rule in enumerate(rules):
        if rule.text == "-j RETURN" or rule.text in iptables.OUTBOUND_ACCEPTS:
            return index
    return len(rules)


def _in_effect(program: str, rules: Sequence[Rule]) -> Iterator[IsolationRule]:
    for rule in rules[: _end(rules)]:
        if match := iptables.ISOLATING.get(rule.text):
            yield IsolationRule(program=program, chain=rule.chain, match=match)


def _bridges(first_stage: Sequence[Rule]) -> Iterator[str]:
    for rule in first_stage:
        is_isolating = rule.target in {ISOLATION_STAGE_2, DROP}  # Internal networks drop at once.
        if is_isolating and rule.text not in iptables.ISOLATING:
            yield from _INPUT_INTERFACE.findall(rule.text)
