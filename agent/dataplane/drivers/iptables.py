"""Maintains the agent's accept rules in the FORWARD chain of the host's iptables firewall.

``dockerd``, ``ufw`` and others set the chain's policy to DROP, which would drop our packets too.
Our rules go at the end, so that all other rules take precedence. Our own nftables tables still
filter the accepted packets. Some distributions and cloud images end the chain with a catch-all
rejection instead of a policy. Our rules precede such a rule.

A packet must pass both backends, nft and legacy, so each backend that filters gets the rules.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import Final

from agent.dataplane.names import DEVICE_GROUP, OUTBOUND_PREFIX
from agent.dataplane.plan.objects import AcceptRule
from swarm.contract import MESH_DEVICE
from swarm.errors import HostError
from swarm.linux.firewall import Rule, acts_as_policy
from swarm.linux.firewall_reader import read_iptables_chain
from swarm.linux.iptables import FAMILIES, ISOLATION_STAGE_2, legacy_state, run_iptables
from swarm.linux.nftables import Nftables

MATCHES: Final = tuple(
    f"{direction} {device}"
    for device in (f"{OUTBOUND_PREFIX}+", MESH_DEVICE)
    for direction in ("-i", "-o")
)
"""The iptables options that match the agent's interfaces by name."""
EXACT_MATCHES: Final = (
    f"-i {OUTBOUND_PREFIX}+ -m devgroup --src-group {DEVICE_GROUP:#x}",
    f"-o {OUTBOUND_PREFIX}+ -m devgroup --dst-group {DEVICE_GROUP:#x}",
    *MATCHES[2:],
)
"""Options that also match the device group, for hosts where other interfaces share our prefix.

They are not the default, because some kernels lack the devgroup module.
"""

_CHAIN: Final = "FORWARD"
_OURS: Final = {f"{match} -j ACCEPT": match for match in MATCHES + EXACT_MATCHES}
_FROM_CONTAINERS: Final = (MATCHES[0], EXACT_MATCHES[0])

OUTBOUND_ACCEPTS: Final = frozenset(f"{match} -j ACCEPT" for match in _FROM_CONTAINERS)
"""The texts of the rules that accept the packets from outbound interfaces."""


def isolation_text(match: str) -> str:
    """Return the rule that closes Docker's bridges to some packets, except for published ports."""
    return f"{match} -m conntrack ! --ctstate DNAT -j {ISOLATION_STAGE_2}"


ISOLATING: Final = {isolation_text(match): match for match in _FROM_CONTAINERS}
"""The matches of the rules of :mod:`agent.dataplane.drivers.docker_isolation`, by their texts."""


def programs(version: int, nft: Nftables) -> Iterator[str]:
    """Yield the iptables program of each backend that filters forwarded packets.

    An unused legacy table is skipped. Rules in it would mislead tools that choose the backend
    with more rules.
    """
    family = FAMILIES[version]
    if nft.has_chain(family, "filter", _CHAIN):
        yield f"{family}tables-nft"
    if legacy_state(version, "filter", "forward"):
        yield f"{family}tables-legacy"


def observe(program: str) -> Iterator[AcceptRule]:
    """Yield the agent's rules that are in effect. Errors are left for :func:`change` to report."""
    with suppress(HostError):
        rules = read_iptables_chain(program, _CHAIN)
        effective = rules[: _policy_index(program, rules)]
        for text in dict.fromkeys(rule.text for rule in effective):
            if text in _OURS:
                yield AcceptRule(program=program, match=_OURS[text])


def change(rule: AcceptRule, *, put: bool) -> None:
    """Add or delete a rule.

    Raises:
        HostError: iptables failed.
    """
    words = (*rule.match.split(), "-j", "ACCEPT")
    rules = read_iptables_chain(rule.program, _CHAIN)
    matches = [_OURS.get(existing.text) for existing in rules]
    end = _policy_index(rule.program, rules)
    if put and rule.match in matches[:end]:
        return
    for _ in range(matches.count(rule.match)):
        run_iptables(rule.program, "-D", _CHAIN, *words)
    if put and end < len(rules):
        run_iptables(rule.program, "-I", _CHAIN, str(end + 1), *words)
    elif put:
        run_iptables(rule.program, "-A", _CHAIN, *words)


def _policy_index(program: str, rules: list[Rule]) -> int:
    """Return the index of a chain's trailing catch-all deny rules, or else the chain's length."""
    index = len(rules)
    for rule in reversed(rules):
        if rule.text in _OURS or rule.text in ISOLATING:
            continue
        if not acts_as_policy(rule, partial(_rules_of_target, program)):
            break
        index = rule.position - 1
    return index


def _rules_of_target(program: str, target: str) -> list[Rule]:
    try:
        return read_iptables_chain(program, target)
    except HostError:  # The target is an extension, not a chain.
        return []


def legacy_states() -> tuple[bytes, ...]:
    """Return a fingerprint of each legacy filter table. Poll it: there are no notifications."""
    states = [legacy_state(version, "filter", "forward") for version in FAMILIES]
    return tuple(state for state in states if state is not None)
