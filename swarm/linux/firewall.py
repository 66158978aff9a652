"""A model of the host's firewall, which predicts the verdict for a packet without sending it.

A packet may be described only in part, and many kinds of match are not modelled. Every prediction
therefore has three possible results, one of which is "unknown". This module does no I/O.
:mod:`swarm.linux.firewall_reader` reads the rules from the kernel.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from ipaddress import ip_address, ip_network
from typing import Final

# The spaces keep these targets distinct from the names of chains.
ACCEPT: Final = "verdict accept"
DROP: Final = "verdict drop"
"""The target of a rule that drops or rejects packets."""
RETURN: Final = "verdict return"
CONTINUE: Final = "verdict continue"
"""The target of a rule that only logs, counts or marks packets."""
UNKNOWN: Final = "verdict unknown"
"""A verdict that cannot be predicted, for example because a program in user space decides."""

Packet = Mapping[str, str]
"""The known fields of a packet, with values in nft's notation.

The fields are ``iifname``, ``oifname``, ``saddr``, ``daddr``, ``saddr_type``, ``daddr_type``,
``l4proto``, ``sport``, ``dport``, ``tcp_flags``, ``pkttype`` and ``ipsec``. Connection tracking
adds ``state``, ``status``, ``direction`` and ``original_dport``. An address or port may be a range.
"""

NUMERIC_FIELDS: Final = frozenset({"saddr", "daddr", "sport", "dport", "original_dport"})
RAW_PAYLOAD: Final = "raw_payload"
"""Pseudo field name for conditions that match raw packet bytes, which cannot be evaluated."""

_PROTOCOL_NAMES: Final = {"6": "tcp", "17": "udp", "132": "sctp"}
_UFW_POLICY: Final = re.compile(r"ufw6?-(after-logging|reject|track)-forward")
"""The chains in which ufw logs packets as blocked and applies its default policy."""


@lru_cache(maxsize=64)
def parse_range(text: str) -> range:
    """Convert a port, address, subnet or ``first-last`` to a range of integers.

    Raises:
        ValueError: the text has another form, such as an address with a non-contiguous mask.
    """
    if "-" in text:
        first, _, last = text.partition("-")
        return range(parse_range(first).start, parse_range(last).stop)
    if re.search(r"/\d+$", text):
        subnet = ip_network(text)
        return range(int(subnet.network_address), int(subnet.broadcast_address) + 1)
    number = int(text) if text.isdigit() else int(ip_address(text))
    return range(number, number + 1)


@dataclass(frozen=True)
class Condition:
    """A test of whether a packet's field has one of several values.

    A value is a name, an interface ``prefix*``, a subnet or a range ``first-last``. A match that
    is not modelled becomes a condition on a field that no packet has.
    """

    field: str
    values: tuple[str, ...] = ()
    negated: bool = False
    mask: tuple[str, ...] = ()
    """The TCP flags to examine. Of these, exactly the flags in ``values`` must be set."""

    def holds(self, packet: Packet) -> bool | None:
        """Return whether a packet meets the condition, or None if that is unknown."""
        if self.field not in packet:
            return None
        is_listed = self._is_listed(packet)
        if is_listed is None:
            return None
        return is_listed != self.negated

    @cached_property
    def ranges(self) -> list[range] | None:
        """The condition's values as integer ranges, or None unless all are addresses or ports."""
        try:
            return [parse_range(value) for value in self.values]
        except ValueError:
            return None

    def _is_listed(self, packet: Packet) -> bool | None:
        actual = packet[self.field]
        if self.field in NUMERIC_FIELDS:
            return self._covers(parse_range(actual))
        match self.field:
            case "iifname" | "oifname":
                return any(_matches_interface(pattern, actual) for pattern in self.values)
            case "l4proto":
                return any(_PROTOCOL_NAMES.get(value, value) == actual for value in self.values)
            case "tcp_flags":
                return set(actual.split(",")) & set(self.mask) == set(self.values)
            case "state" | "status":
                return self._has_conntrack_flag(packet)
        return actual in self.values

    def _covers(self, actual: range) -> bool | None:
        """Return whether the condition's values include a range, or None if partly or unknown."""
        if self.ranges is None:
            return None
        overlaps = False
        for listed in self.ranges:
            if listed.start <= actual.start and actual.stop <= listed.stop:
                return True
            overlaps |= listed.start < actual.stop and actual.start < listed.stop
        return None if overlaps else False

    def _has_conntrack_flag(self, packet: Packet) -> bool | None:
        """Return whether a packet's conntrack state or status matches, or None if unknown.

        The two are tested together, because iptables lists both in one option.
        """
        if packet.get("state") in self.values or packet.get("status") in self.values:
            return True
        known = {"new", "established", "related", "invalid", "untracked"}
        if "status" in packet:
            known.add("dnat")
        return False if known.issuperset(self.values) else None


def _matches_interface(pattern: str, name: str) -> bool:
    if pattern.endswith("*"):
        return name.startswith(pattern.removesuffix("*"))
    return name == pattern


@dataclass(frozen=True, slots=True, kw_only=True)
class Rule:
    """A firewall rule, or the policy of a base chain."""

    chain: str
    target: str
    """The rule's action: ACCEPT, DROP, RETURN, CONTINUE, UNKNOWN or a chain to jump to."""
    text: str
    conditions: tuple[Condition, ...] = ()
    position: int = 0
    """The rule's number in iptables or its handle in nftables, or 0 for a policy."""
    is_goto: bool = False
    """Whether packets skip the rest of this chain when they return from the target chain."""

    def may_match(self, packet: Packet) -> bool:
        return all(condition.holds(packet) is not False for condition in self.conditions)

    def unknowns(self, packet: Packet) -> set[Condition]:
        """Return the conditions that cannot be evaluated for a packet."""
        return {condition for condition in self.conditions if condition.holds(packet) is None}

    def tests(self, field: str) -> bool:
        """Return whether the rule has a condition on a field."""
        return any(condition.field == field for condition in self.conditions)


@dataclass(frozen=True, slots=True, kw_only=True)
class Filter:
    """A base chain with the chains that it can jump to. A packet must pass every filter."""

    program: str
    """The program that manages the rules: ``nft``, or a variant such as ``ip6tables-legacy``."""
    table: str
    hook: str
    policy: Rule
    chains: Mapping[str, Sequence[Rule]]
    priority: int = 0

    def starting_at(self, chain: str) -> Filter:
        """Return a copy in which packets enter at ``chain``, and are accepted by default."""
        return replace(self, policy=Rule(chain=chain, target=ACCEPT, text=""))

    def walk(self, packet: Packet) -> dict[Rule, bool]:
        """Return the rules that a packet may reach and match.

        A rule maps to True if it, and the jumps that lead to it, certainly match.
        """
        reached: dict[Rule, bool] = {}
        returns: dict[tuple[str, bool], bool] = {}

        def may_return(chain: str, *, certain: bool) -> bool:
            key = (chain, certain)
            if key in returns:
                return returns[key]
            returns[key] = False
            for rule in self.chains.get(chain, ()):
                if rule.target == CONTINUE or not rule.may_match(packet):
                    continue
                matches = not rule.unknowns(packet)
                reached[rule] = reached.get(rule, False) or (certain and matches)
                if rule.target in {ACCEPT, DROP}:
                    may_continue = False
                elif rule.target in {RETURN, UNKNOWN}:
                    may_continue = True
                else:
                    may_continue = may_return(rule.target, certain=certain and matches)
                if may_continue and (rule.target == RETURN or rule.is_goto):
                    returns[key] = True
                    may_continue = False
                if matches and not may_continue:
                    return returns[key]
            returns[key] = True
            return True

        if may_return(self.policy.chain, certain=True):
            reached[self.policy] = True
        return reached

    def verdict(self, packet: Packet) -> str:
        """Return ACCEPT or DROP if that verdict is certain for a packet, and otherwise UNKNOWN."""
        possible = {rule.target for rule in self.walk(packet)} & {ACCEPT, DROP, UNKNOWN}
        return possible.pop() if len(possible) == 1 else UNKNOWN

    def describe(self, rule: Rule) -> str:
        """Return a phrase that identifies a rule in a message."""
        place = self.program
        if self.program == "nft":
            place = f"table {self.table}"
        elif not self.table.endswith(" filter"):
            place += f" -t {self.table.split()[1]}"
        if rule is self.policy and rule.target == UNKNOWN:
            return f"chain {rule.chain} of {place} ({rule.text})"
        return f"the rule '{rule.text}' in chain {rule.chain} of {place}"


def acts_as_policy(rule: Rule, rules_of: Callable[[str], Sequence[Rule]]) -> bool:
    """Return whether a rule is a catch-all refusal, which some firewalls use as their policy.

    Args:
        rule: one of the last rules of a base chain.
        rules_of: returns the rules of the chain with a given name.
    """
    if rule.conditions or rule.target in {ACCEPT, RETURN, CONTINUE, UNKNOWN}:
        return False
    if rule.target == DROP or _UFW_POLICY.fullmatch(rule.target):
        return True
    if rule.target.startswith("DOCKER"):
        return False
    steps = rules_of(rule.target)
    if any(step.target not in {CONTINUE, DROP} for step in steps):
        return False
    return any(step.target == DROP and not step.conditions for step in steps)
