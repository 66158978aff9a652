"""Parses the JSON listing of an nftables table into firewall rules. This module does no I/O.

Source: nft(8), libnftables-json(5).
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace
from typing import Any, Final

from swarm.linux.firewall import (
    ACCEPT,
    DROP,
    NUMERIC_FIELDS,
    RAW_PAYLOAD,
    RETURN,
    UNKNOWN,
    Condition,
    Rule,
)
from swarm.linux.nftables import Listing

_RULE_LINE: Final = re.compile(r"^\t\t(.*) # handle (\d+)$", re.MULTILINE)
_VERDICTS: Final = {"accept": ACCEPT, "drop": DROP, "return": RETURN}
_META_FIELDS: Final = {
    "iif": "iifname",
    "iifname": "iifname",
    "oif": "oifname",
    "oifname": "oifname",
    "l4proto": "l4proto",
    "nfproto": "nfproto",
    "protocol": "ethertype",
    "pkttype": "pkttype",
    "ipsec": "ipsec",
}
_TRANSPORTS: Final = frozenset(
    {"tcp", "udp", "udplite", "sctp", "dccp", "icmp", "icmpv6", "igmp", "esp", "ah", "comp"}
)
_TCP_FLAGS: Final = ("fin", "syn", "rst", "psh", "ack", "urg", "ecn", "cwr")
_FAMILY_FIELDS: Final = {
    4: {"nfproto": "ipv4", "ethertype": "ip"},
    6: {"nfproto": "ipv6", "ethertype": "ip6"},
}
_REJECT_CONDITIONS: Final = {
    "icmp": Condition("nfproto", ("ipv4",)),
    "icmpv6": Condition("nfproto", ("ipv6",)),
    "tcp reset": Condition("l4proto", ("tcp",)),
}
"""The condition that each type of ``reject`` implies. Listings omit it."""


def parse_table(listing: Listing, text: str, version: int) -> dict[str, list[Rule]]:
    """Return a table's rules for one IP version, by chain name.

    Args:
        listing: the table as JSON.
        text: the same table in nft's syntax, with handles.
        version: 4 or 6. Rules that match only the other IP version are omitted.
    """
    texts = {int(handle): line for line, handle in _RULE_LINE.findall(text)}
    sets = {}
    for item in listing:
        named = item.get("set") or item.get("map")
        if named:
            sets[f"@{named['name']}"] = {"set": named.get("elem", [])}
    family = _FAMILY_FIELDS[version]
    chains: dict[str, list[Rule]] = {}
    for item in listing:
        if "rule" not in item:
            continue
        chain = item["rule"]["chain"]
        handle = item["rule"]["handle"]
        blank = Rule(chain=chain, target=UNKNOWN, text=texts.get(handle, ""), position=handle)
        for rule in _parse_statements(blank, item["rule"]["expr"], sets):
            if rule.may_match(family):
                remaining = tuple(test for test in rule.conditions if test.field not in family)
                names_version = remaining != rule.conditions
                if not names_version and _may_hide_version(item["rule"]):
                    remaining += (Condition("unlisted IP version"),)
                chains.setdefault(chain, []).append(replace(rule, conditions=remaining))
    return chains


def _may_hide_version(rule: dict[str, Any]) -> bool:
    """Return whether nft may have omitted an IP version match when it listed a rule.

    nft 1.0.6 omits ``meta nfproto`` when it lists a rule that ends in ``reject with tcp reset``.
    """
    is_dual_stack = rule["family"] not in {"ip", "ip6"}
    return is_dual_stack and {"reject": {"type": "tcp reset"}} in rule["expr"]


def _with_conditions(rule: Rule, *conditions: Condition) -> Rule:
    return replace(rule, conditions=rule.conditions + conditions)


def _parse_statements(rule: Rule, statements: list[Any], sets: dict[str, Any]) -> Iterator[Rule]:
    """Yield a copy of ``rule`` for each verdict in the statements, with its conditions."""
    for statement in statements:
        rule = _with_conditions(rule, *_implied_conditions(statement))
        match statement:
            case {"match": {"op": operator, "left": left, "right": right}}:
                condition = _parse_match(left, operator, sets.get(str(right), right))
                rule = _with_conditions(rule, condition)
            case {"vmap": {"key": key, "data": data}}:
                yield from _parse_verdict_map(rule, key, sets.get(str(data), data)["set"])
            case {"jump": {"target": chain}} | {"goto": {"target": chain}}:
                yield replace(rule, target=chain, is_goto="goto" in statement)
            case {"accept": _} | {"drop": _} | {"return": _}:
                (verdict,) = statement
                yield replace(rule, target=_VERDICTS[verdict])
            case {"reject": _}:
                yield replace(rule, target=DROP)
            case {"counter": _} | {"log": _} | {"continue": _}:
                pass
            case {"mangle": {"key": key, "value": int() | str()}} if not _field(key):
                pass
            case _:
                if _may_decide(statement):
                    yield replace(rule, target=UNKNOWN)
                rule = _with_conditions(rule, Condition(str(statement)))


def _may_decide(statement: object) -> bool:
    """Return whether an unmodelled statement may issue a verdict or change a modelled field."""
    match statement:
        case {"limit": _} | {"quota": _} | {"meter": _} | {"set": _} | {"flow": _}:
            return False
        case {"ct count": _} | {"ct helper": _} | {"xt": {"type": "match"}}:
            return False
        case {"mangle": {"key": key}}:
            return bool(_field(key))
    return True


def _parse_verdict_map(rule: Rule, key: object, elements: list[Any]) -> Iterator[Rule]:
    for value, verdict in elements:
        if value == "*":
            others = [other for other, _ in elements if other != "*"]
            condition = _parse_match(key, "!=", {"set": others})
        else:
            condition = _parse_match(key, "==", value)
        yield from _parse_statements(_with_conditions(rule, condition), [verdict], {})


def _implied_conditions(expression: object) -> Iterator[Condition]:
    """Yield the protocols that an expression requires. For example, ``ip6 daddr`` needs IPv6."""
    match expression:
        case {"payload": {"protocol": "ip" | "ip6" | "arp" as protocol}}:
            yield Condition("ethertype", (protocol,))
        case {"payload": {"protocol": protocol}} if protocol in _TRANSPORTS:
            yield Condition("l4proto", (protocol,))
        case {"exthdr": _} | {"ct": {"key": "ip6 saddr" | "ip6 daddr"}}:
            yield Condition("nfproto", ("ipv6",))
        case {"reject": {"type": kind}} if kind in _REJECT_CONDITIONS:
            yield _REJECT_CONDITIONS[kind]
        case dict():
            yield from _implied_conditions(list(expression.values()))
        case list():
            for operand in expression:
                yield from _implied_conditions(operand)


def _field(expression: object) -> str:
    """Return the packet field that an expression reads, or "" if it is not modelled."""
    name = ""
    match expression:
        case {"payload": {"protocol": "ip" | "ip6", "field": "saddr" | "daddr" as address}}:
            name = address
        case {"payload": {"protocol": "ip" | "ip6", "field": "protocol" | "nexthdr"}}:
            name = "l4proto"
        case {"payload": {"protocol": "ether", "field": "type"}}:
            name = "ethertype"
        case {"payload": {"protocol": "tcp", "field": "flags"}}:
            name = "tcp_flags"
        case {"payload": {"field": "sport" | "dport" as port}}:
            name = port
        case {"payload": {"base": _}}:
            name = RAW_PAYLOAD
        case {"meta": {"key": key}}:
            name = _META_FIELDS.get(key, "")
        case {"ct": {"key": "state" | "status" | "direction" as key}}:
            name = key
        case {"ct": {"key": "proto-dst", "dir": "original"}}:
            name = "original_dport"
        case {"fib": {"result": "type", "flags": ["saddr" | "daddr" as address]}}:
            name = f"{address}_type"
    return name


def _parse_match(left: object, operator: str, right: object) -> Condition:
    try:
        return _parse_comparison(left, operator, right)
    except ValueError:
        return Condition(f"{left} {operator} {right}", negated=operator == "!=")


def _parse_comparison(left: object, operator: str, right: object) -> Condition:
    """Convert a comparison to a condition. Raises ValueError if it is not modelled."""
    match left:
        case {"&": [operand, mask]} if _field(operand) == "tcp_flags":
            return _parse_tcp_flags(operator, _flags(right), _flags(mask))
        case {"&": [operand, _]} if _field(operand) == RAW_PAYLOAD:
            return Condition(RAW_PAYLOAD, (f"{left} {operator} {right}",))
    field = _field(left)
    if field == "tcp_flags":
        return _parse_tcp_flags(operator, _flags(right), _TCP_FLAGS)
    if field in NUMERIC_FIELDS and operator in {"<=", ">"}:
        return Condition(field, (f"0-{right}",), negated=operator == ">")
    if field in NUMERIC_FIELDS and operator in {">=", "<"}:
        return Condition(field, (f"{right}-{2**128}",), negated=operator == "<")
    # Equality compares all bits of a flag field, including those that are not modelled.
    is_bit_mask = field == "status" or isinstance(right, list)
    operators = {"in", "!"} if is_bit_mask else {"in", "!", "==", "!="}
    if not field or operator not in operators:
        raise ValueError(left)
    return Condition(field, tuple(_values(field, right)), negated=operator in {"!", "!="})


def _parse_tcp_flags(operator: str, flags: tuple[str, ...], mask: tuple[str, ...]) -> Condition:
    if operator in {"==", "!="}:
        return Condition("tcp_flags", flags, negated=operator == "!=", mask=mask)
    if operator in {"in", "!"} and mask == _TCP_FLAGS:  # any of the flags, or none of them
        return Condition("tcp_flags", (), negated=operator == "in", mask=flags)
    raise ValueError(operator)


def _flags(expression: object) -> tuple[str, ...]:
    """Return the names in a combination of TCP flags. Raises ValueError for other expressions."""
    match expression:
        case 0:
            return ()
        case str() if expression in _TCP_FLAGS:
            return (expression,)
        case {"|": operands} | [*operands]:
            names: list[str] = []
            for operand in operands:
                names += _flags(operand)
            return tuple(names)
    raise ValueError(expression)


def _values(field: str, expression: object) -> Iterator[str]:
    """Yield the constants in a value, list or set. Raises ValueError for other expressions."""
    match expression:
        case {"set": inner} | {"elem": {"val": inner}}:
            yield from _values(field, inner)
        case list():
            for element in expression:
                yield from _values(field, element)
        case {"range": [first, last]} if field in NUMERIC_FIELDS:
            yield f"{first}-{last}"
        case {"prefix": {"addr": address, "len": length}} if field in NUMERIC_FIELDS:
            yield f"{address}/{length}"
        case bool():
            yield "exists" if expression else "missing"
        case int() | str() if expression != "*":
            yield str(expression)
        case _:
            raise ValueError(expression)
