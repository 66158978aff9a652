"""Reads the filter rules of nftables and of both backends of iptables.

Source: iptables-extensions(8), libnftables-json(5).
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from swarm.errors import HostError
from swarm.linux.firewall import ACCEPT, DROP, RETURN, Condition, Filter, Rule
from swarm.linux.nftables import Nftables

_IPTABLES_CHAINS: Final = ("INPUT", "FORWARD")
_VERDICTS: Final = {"ACCEPT": ACCEPT, "DROP": DROP, "REJECT": DROP, "RETURN": RETURN}
_FIELDS: Final = {
    "-i": "iifname",
    "-o": "oifname",
    "-s": "saddr",
    "-d": "daddr",
    "-p": "l4proto",
    "--dport": "dport",
    "--dports": "dport",
    "--state": "state",
    "--ctstate": "state",
    "iif": "iifname",
    "oif": "oifname",
    "protocol": "l4proto",
    "nexthdr": "l4proto",
}
_OPTION: Final = re.compile(r'(! )?(-\S+)((?: (?:"(?:\\.|[^"\\])*"|[^-!"\s]\S*))*)')
_TIMEOUT: Final = 20.0


def read_filters(version: int = 4) -> list[Filter]:
    """Return an IP version's input and forward filters, except for the agent's own.

    Raises:
        HostError: they cannot be read.
    """
    family = "ip" if version == 4 else "ip6"
    filters = list(_read_iptables(family, "nft"))
    known = {(found.table, found.policy.chain) for found in filters}
    legacy_tables = Path(f"/proc/thread-self/net/{family}_tables_names")
    if legacy_tables.exists() and "filter" in legacy_tables.read_text().split():
        filters += _read_iptables(family, "legacy")  # this would create a missing table
    with Nftables() as nft:
        for chain in (item["chain"] for item in nft.query("list chains") if "chain" in item):
            table = f"{chain['family']} {chain['table']}"
            if (
                chain["family"] in {family, "inet"}
                and chain.get("type") == "filter"
                and chain["hook"] in {"input", "forward"}
                and not chain["table"].startswith("overswarm")
                and (table, chain["name"]) not in known
            ):
                filters.append(_read_nftables(nft, table, chain))
    return filters


def _read_iptables(family: str, backend: str) -> Iterator[Filter]:
    program = f"{family}tables-{backend}"
    path = shutil.which(program, path=f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin")
    if path is None:
        return
    try:
        result = subprocess.run(
            [path, "-w", "-S"], capture_output=True, errors="replace", check=False, timeout=_TIMEOUT
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise HostError(f"{program} cannot be run: {error}") from error
    if result.returncode and backend != "nft":  # nft reads what that one cannot
        raise HostError(f"{program} failed: {result.stderr.strip()}")
    chains: dict[str, list[Rule]] = {}
    policies, counts = [], Counter[str]()
    for line in result.stdout.splitlines():
        match line.split(" ", 2):
            case ["-P", chain, target] if chain in _IPTABLES_CHAINS:
                policies.append(Rule(chain=chain, target=target, text=line))
            case ["-N", chain]:
                chains[chain] = []
            case ["-A", chain, *options]:
                counts[chain] += 1
                rule = Rule(chain=chain, target="", text="".join(options), position=counts[chain])
                chains.setdefault(chain, []).extend(_parse_options(rule, chains))
    for policy in policies:
        hook = policy.chain.lower()
        yield Filter(
            program=program, table=f"{family} filter", hook=hook, policy=policy, chains=chains
        )


def _parse_options(rule: Rule, chains: Mapping[str, object]) -> Iterator[Rule]:
    conditions: list[Condition] = []
    for negation, option, arguments in _OPTION.findall(rule.text):
        value, field = arguments.strip(), _FIELDS.get(option, option)
        if option in {"-j", "-g"} and (value in chains or value in _VERDICTS):
            target = _VERDICTS.get(value, value)
            yield from _with_target(rule, conditions, target, goto=option == "-g")
        elif option not in {"-m", "--comment"}:
            if field == "state":
                field, value = option if "NAT" in value else field, value.lower()
            value = value.replace(":", "-") if field == "dport" else value
            values = value.replace("+", "*").split(",")
            conditions.append(Condition(field, tuple(values), bool(negation)))


def _with_target(
    rule: Rule, conditions: list[Condition], target: str, *, goto: bool = False
) -> Iterator[Rule]:
    for step in (target, RETURN) if goto else (target,):
        yield replace(rule, conditions=tuple(conditions), target=step)


def _read_nftables(nft: Nftables, table: str, base: Mapping[str, Any]) -> Filter:
    listing = nft.query(f"list table {table}")
    lines = re.findall(r"^\t\t(.*) # handle (\d+)$", nft.text(f"list table {table}"), re.MULTILINE)
    texts = {int(handle): text for text, handle in lines}
    sets = {
        f"@{named['name']}": {"set": named.get("elem", [])}
        for item in listing
        if (named := item.get("set") or item.get("map"))
    }
    chains: dict[str, list[Rule]] = {}
    for listed in (item["rule"] for item in listing if "rule" in item):
        handle = listed["handle"]
        rule = Rule(chain=listed["chain"], target="", text=texts.get(handle, ""), position=handle)
        chains.setdefault(rule.chain, []).extend(_parse_statements(rule, listed["expr"], sets))
    policy = Rule(
        chain=base["name"], target=base["policy"].upper(), text=f"policy {base['policy']}"
    )
    return Filter(program="nft", table=table, hook=base["hook"], policy=policy, chains=chains)


def _parse_statements(rule: Rule, statements: list[Any], sets: Mapping[str, Any]) -> Iterator[Rule]:
    conditions = list(rule.conditions)
    for statement in statements:
        match statement:
            case {"match": {"op": "==" | "!=" | "in" as operator, "left": left, "right": right}}:
                values = sets.get(str(right), right)
                conditions += _comparison(left, values, negated=operator == "!=")
            case {"vmap": {"key": left, "data": data}}:
                for value, verdict in sets.get(str(data), data)["set"]:
                    branch = replace(rule, conditions=(*conditions, *_comparison(left, value)))
                    yield from _parse_statements(branch, [verdict], sets)
            case {"jump": {"target": chain}} | {"goto": {"target": chain}}:
                yield from _with_target(rule, conditions, chain, goto="goto" in statement)
            case {"accept": _} | {"drop": _} | {"reject": _} | {"return": _}:
                yield from _with_target(rule, conditions, _VERDICTS[next(iter(statement)).upper()])
            case {"counter": _} | {"log": _} | {"mangle": _}:
                pass
            case _:
                conditions.append(Condition(str(statement)))


def _comparison(left: object, right: object, *, negated: bool = False) -> Iterator[Condition]:
    match left:
        case {"payload": {"protocol": protocol, "field": field}}:
            if protocol not in {"ip", "ip6", "th", "ether"}:
                yield Condition("l4proto", (protocol,))
        case {"meta": {"key": field}} | {"ct": {"key": "state" | "status" as field}}:
            pass
        case _:
            field = str(left)
    yield Condition(_FIELDS.get(field, field), tuple(_values(right)), negated)


def _values(expression: object) -> Iterator[str]:
    match expression:
        case {"set": inner} | {"elem": {"val": inner}}:
            yield from _values(inner)
        case list():
            for element in expression:
                yield from _values(element)
        case {"range": [first, last]}:
            yield f"{first}-{last}"
        case {"prefix": {"addr": address, "len": length}}:
            yield f"{address}/{length}"
        case _:
            yield str(expression)
