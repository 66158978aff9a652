"""Predicts which of the host's firewall rules a packet meets, before such packets exist.

A packet is described in part, and many kinds of match are not modelled. So a rule matches, does
not match, or may match. :mod:`swarm.linux.firewall_reader` reads the rules.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from ipaddress import ip_address, ip_network
from typing import Final

ACCEPT: Final = "ACCEPT"
DROP: Final = "DROP"
RETURN: Final = "RETURN"

Packet = Mapping[str, str]
"""Some of iifname, oifname, saddr, daddr, l4proto, dport, state and status, as nft writes them."""


@dataclass(frozen=True, slots=True)
class Condition:
    """A field has one of some values: names, ``prefix*``, subnets or ``first-last``."""

    field: str
    values: tuple[str, ...] = ()
    negated: bool = False

    def holds(self, packet: Packet) -> bool | None:
        """Return None if that is unknown."""
        if (actual := packet.get(self.field)) is None:
            return None
        try:
            return any(self._includes(value, actual) for value in self.values) != self.negated
        except ValueError:
            return None

    def _includes(self, value: str, actual: str) -> bool:
        if self.field in {"saddr", "daddr"}:
            return ip_address(actual) in ip_network(value)
        if self.field == "dport":
            first, _, last = value.partition("-")
            return int(first) <= int(actual) <= int(last or first)
        return actual.startswith(value[:-1]) if value.endswith("*") else actual == value


@dataclass(frozen=True, slots=True, kw_only=True)
class Rule:
    """A rule with a verdict, or a chain's policy."""

    chain: str
    target: str
    """ACCEPT, DROP (also for a rejection), RETURN or a chain."""
    text: str
    conditions: tuple[Condition, ...] = ()
    position: int = 0
    """Its number in iptables, or its handle in nftables; 0 for a policy."""

    def may_match(self, packet: Packet) -> bool:
        return all(condition.holds(packet) is not False for condition in self.conditions)

    def unknowns(self, packet: Packet) -> set[Condition]:
        return {condition for condition in self.conditions if condition.holds(packet) is None}


@dataclass(frozen=True, slots=True, kw_only=True)
class Filter:
    """A base chain with the chains that it can jump to. A packet must pass every filter."""

    program: str
    """``nft``, or a variant of iptables such as ``ip6tables-legacy``."""
    table: str
    hook: str
    policy: Rule
    chains: Mapping[str, Sequence[Rule]]

    def walk(self, packet: Packet) -> dict[Rule, bool]:
        """Return the rules that a packet may reach and match.

        The value is true if the rule, and the jumps that lead to it, certainly match.
        """
        reached: dict[Rule, bool] = {}
        returns: dict[tuple[str, bool], bool] = {}

        def may_return(chain: str, *, certain: bool) -> bool:
            if (key := (chain, certain)) in returns:
                return returns[key]
            returns[key] = False
            for rule in self.chains.get(chain, ()):
                if not rule.may_match(packet):
                    continue
                matches = not rule.unknowns(packet)
                reached[rule] = reached.get(rule, False) or (certain and matches)
                returns[key] |= rule.target == RETURN
                ends = rule.target in {ACCEPT, DROP, RETURN} or not may_return(
                    rule.target, certain=certain and matches
                )
                if ends and matches:
                    return returns[key]
            returns[key] = True
            return True

        if may_return(self.policy.chain, certain=True):
            reached[self.policy] = True
        return reached

    def may_accept(self, packet: Packet) -> bool:
        return any(rule.target == ACCEPT for rule in self.walk(packet))
