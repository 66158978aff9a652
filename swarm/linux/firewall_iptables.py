"""Parses the output of ``iptables -S`` into firewall rules. This module does no I/O.

Source: iptables(8), iptables-extensions(8).
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field, replace
from typing import Final

from swarm.linux.firewall import (
    ACCEPT,
    CONTINUE,
    DROP,
    RAW_PAYLOAD,
    RETURN,
    UNKNOWN,
    Condition,
    Rule,
)

_QUOTED: Final = r'"(?:\\.|[^"\\])*"'
_LINE: Final = re.compile(rf"(?: {_QUOTED}|.)+")
"""Matches one entry of ``iptables -S`` output, including line breaks in quoted comments."""
_OPTION: Final = re.compile(rf'(! )?(-\S+)((?<=--comment) -\S*|(?: (?:{_QUOTED}|[^-!"\s]\S*))*)')
"""Matches an iptables option, and captures its negation, name and arguments.

Only the argument of ``--comment`` can begin with a hyphen.
"""

_VERDICTS: Final = {"ACCEPT": ACCEPT, "DROP": DROP, "REJECT": DROP, "RETURN": RETURN}
_HARMLESS_TARGET: Final = re.compile(
    r"(NF)?LOG|(CONN)?(SEC)?MARK|AUDIT|CHECKSUM|CLASSIFY|DSCP|HL|SET|TCPMSS|TEE|TOS|TRACE|TTL"
)
"""Targets that neither decide a packet's verdict nor change a field that is modelled."""
_MODELLED_MODULE: Final = re.compile(
    r"addrtype|comment|conntrack|iprange|multiport|pkttype|policy|sctp|state|tcp|udp"
)
"""Match modules whose effect is fully described by their options."""
_FIELDS: Final = {
    "-i": "iifname",
    "-o": "oifname",
    "-s": "saddr",
    "-d": "daddr",
    "-p": "l4proto",
    "--src-range": "saddr",
    "--dst-range": "daddr",
    "--src-type": "saddr_type",
    "--dst-type": "daddr_type",
    "--sport": "sport",
    "--sports": "sport",
    "--dport": "dport",
    "--dports": "dport",
    "--state": "state",
    "--ctstate": "state",
    "--ctorigdstport": "original_dport",
    "--ctdir": "direction",
    "--u32": RAW_PAYLOAD,
    "--bytecode": RAW_PAYLOAD,
}


@dataclass(frozen=True, slots=True)
class IptablesListing:
    """The rules and policies of an iptables table, by chain name."""

    chains: dict[str, list[Rule]] = field(default_factory=dict)
    policies: dict[str, Rule] = field(default_factory=dict)


def parse_listing(text: str) -> IptablesListing:
    """Parse a listing that may be partial. Unfamiliar targets are assumed to be chains."""
    listing = IptablesListing()
    for line in _LINE.findall(text):
        match line.split(" ", 2):
            case ["-P", chain, target]:
                listing.policies[chain] = Rule(chain=chain, target=_VERDICTS[target], text=line)
            case ["-N", chain]:
                listing.chains[chain] = []
            case ["-A", chain, *options]:
                rules = listing.chains.setdefault(chain, [])
                rules.append(_parse_rule(chain, len(rules) + 1, "".join(options)))
    return listing


def parse_table(text: str) -> IptablesListing:
    """Parse the listing of a whole table. Unfamiliar target extensions become UNKNOWN."""
    listing = parse_listing(text)
    known_targets = {*_VERDICTS.values(), CONTINUE, *listing.chains}
    for rules in listing.chains.values():
        for index, rule in enumerate(rules):
            if rule.target not in known_targets:
                rules[index] = replace(rule, target=UNKNOWN)
    return listing


def _parse_rule(chain: str, position: int, text: str) -> Rule:
    conditions = []
    target = CONTINUE
    is_goto = False
    ipsec_direction = ""
    for negation, option, arguments in _OPTION.findall(text):
        value = arguments.strip()
        if option in {"-j", "-g"}:
            if not _HARMLESS_TARGET.fullmatch(value):
                target = _VERDICTS.get(value, value)
            is_goto = option == "-g"
            break  # The remaining options belong to the target.
        if option == "--comment" or (option == "-m" and _MODELLED_MODULE.fullmatch(value)):
            continue
        if option == "--dir":
            ipsec_direction = value
        elif option == "--pol" and ipsec_direction == "in":
            conditions.append(Condition("ipsec", ("exists",), negated=value == "none"))
        else:
            conditions.append(_parse_condition(option, value, negated=bool(negation)))
    return Rule(
        chain=chain,
        target=target,
        text=text,
        conditions=tuple(conditions),
        position=position,
        is_goto=is_goto,
    )


def _parse_condition(option: str, value: str, *, negated: bool) -> Condition:
    name = _FIELDS.get(option, option)
    if option in {"-i", "-o"}:
        return Condition(name, (re.sub(r"\+$", "*", value),), negated)
    if option == "--pkt-type":
        return Condition("pkttype", (value.replace("unicast", "host"),), negated)
    if option == "--tcp-flags":
        mask, wanted = value.lower().split()
        flags = () if wanted == "none" else tuple(wanted.split(","))
        return Condition("tcp_flags", flags, negated, mask=tuple(mask.split(",")))
    if name.endswith("port"):
        value = value.replace(":", "-")
    return Condition(name, tuple(value.lower().split(",")), negated)
