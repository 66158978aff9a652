"""Creates and changes nftables tables, and detects external changes to them.

A table is described by two things: the commands that create it with its rules, and the elements of its
sets and maps, which change all the time.
"""

from __future__ import annotations

import ipaddress
import json
from collections.abc import Iterable, Mapping
from typing import Any, Final

from swarm.linux.nftables import Listing, Nftables

Elements = Mapping[str, Mapping[str, str]]
"""Keys and values by set or map, such as ``inet overswarm-mesh nodes``; in a set the values are empty."""

SCRATCH: Final = "overswarm-scratch"
CHUNK: Final = 64
"""Elements per command: nft needs more time for each element if there are many."""

_NO_HOOK: Final = json.dumps([None] * 4)
"""An empty chain without a hook is there for the user's own rules."""


def create_commands(
    table: str, *, chains: Mapping[str, str], sets: Mapping[str, str], rules: Iterable[str]
) -> list[str]:
    """Return the commands that create a table, or replace the contents of these chains and sets.

    Args:
        table: family and name.
        chains: type, hook and priority of each chain; empty for one that others jump to.
        sets: the type of each set or map.
        rules: each with the name of its chain first.
    """
    commands = [f"add table {table}"]
    for name, hook in chains.items():
        definition = f" {{ {hook}; }}" if hook else ""
        commands += [f"add chain {table} {name}{definition}", f"flush chain {table} {name}"]
    for name, types in sets.items():
        kind = "map" if " : " in types else "set"
        definition = types if types.startswith("typeof") else f"type {types}"
        commands += [
            f"add {kind} {table} {name} {{ {definition}; }}",
            f"flush {kind} {table} {name}",
        ]
    return commands + [f"add rule {table} {rule}" for rule in rules]


def delete_commands(table: str) -> list[str]:
    """Return the commands that delete a table, if it exists."""
    return [f"add table {table}", f"delete table {table}"]


def element_commands(before: Elements, after: Elements) -> list[str]:
    """Return the commands that lead from some elements to others: deletions, then additions."""
    commands: dict[str, list[str]] = {"delete": [], "add": []}
    for name in sorted({*before, *after}):
        old, new = before.get(name, {}), after.get(name, {})
        changes = {
            "delete": [key for key, value in old.items() if new.get(key) != value],
            "add": [_element(key, value) for key, value in new.items() if old.get(key) != value],
        }
        for verb, elements in changes.items():
            for start in range(0, len(elements), CHUNK):
                chunk = ", ".join(elements[start : start + CHUNK])
                commands[verb].append(f"{verb} element {name} {{ {chunk} }}")
    return commands["delete"] + commands["add"]


def _element(key: str, value: str) -> str:
    return f"{key} : {value}" if value else key


def find_drift(nft: Nftables, commands: Iterable[str], elements: Elements) -> str:
    """Return what another program has changed in our tables; empty if nothing.

    To know how the kernel lists our rules, this creates them in a scratch table for a moment.

    Args:
        nft: of the network namespace.
        commands: create the tables.
        elements: the contents of all their sets and maps.

    Raises:
        HostError: the kernel refused.
    """
    tables = sorted({name.rpartition(" ")[0] for name in elements})
    chains: dict[str, list[str]] = {}
    for table in tables:
        listing = nft.list_table(*table.split())
        if listing is None:
            return f"{table} is missing"
        chains |= _list_chains(table, listing)
        found = _list_elements(table, listing)
        for name, wanted in elements.items():
            if name.startswith(f"{table} ") and found.get(name) != wanted:
                return f"elements of {name}"
    for name, wanted_rules in _create_in_scratch(nft, tables, commands).items():
        is_users = wanted_rules == [_NO_HOOK] and name in chains
        if chains.get(name) != wanted_rules and not is_users:
            return f"rules of {name}"
    return ""


def _create_in_scratch(
    nft: Nftables, tables: Iterable[str], commands: Iterable[str]
) -> dict[str, list[str]]:
    """Return the chains of our tables as they should be listed.

    The tables are dormant: without elements in its sets, a copy in use would drop new connections.
    """
    scratch = {table: f"{table.split()[0]} {SCRATCH}" for table in tables}
    delete = [line for table in scratch.values() for line in delete_commands(table)]
    text = "\n".join([*delete, *commands])
    for table, replacement in scratch.items():
        text = text.replace(f"add table {table}", f"add table {replacement} {{ flags dormant; }}")
        text = text.replace(table, replacement)
    chains: dict[str, list[str]] = {}
    try:
        nft.run(text)
        for table, replacement in scratch.items():
            chains |= _list_chains(table, list_dormant(nft, *replacement.split()))
    finally:
        nft.run("\n".join(delete))
    return chains


def list_dormant(nft: Nftables, family: str, name: str) -> Listing:
    """Return the chains and rules of a dormant table.

    libnftables 1.0.6 reads freed memory when it describes a table with one flag as JSON, so listing
    the table itself would fail at random.
    """
    chains = [item["chain"] for item in nft.query(f"list chains {family}") if "chain" in item]
    return [
        item
        for chain in chains
        if chain["table"] == name
        for item in nft.query(f"list chain {family} {name} {chain['name']}")
    ]


def _list_chains(table: str, listing: Iterable[Mapping[str, Any]]) -> dict[str, list[str]]:
    """Return the hook and the rules of each chain, as text."""
    chains: dict[str, list[str]] = {}
    for item in listing:
        if "chain" in item:
            hook = json.dumps(
                [item["chain"].get(key) for key in ("type", "hook", "prio", "policy")]
            )
            chains.setdefault(f"{table} {item['chain']['name']}", []).insert(0, hook)
        elif "rule" in item:
            rule = json.dumps(item["rule"]["expr"], sort_keys=True)
            chains.setdefault(f"{table} {item['rule']['chain']}", []).append(rule)
    return chains


def _list_elements(table: str, listing: Iterable[Mapping[str, Any]]) -> Elements:
    found: dict[str, dict[str, str]] = {}
    for item in listing:
        listed = item.get("set") or item.get("map")
        if listed is not None:
            pairs = (
                each if isinstance(each, list) else (each, "") for each in listed.get("elem", ())
            )
            found[f"{table} {listed['name']}"] = {_text(key): _text(value) for key, value in pairs}
    return found


def _text(element: Any) -> str:
    """Return a key or value of a listing as we write it."""
    match element:
        case {"concat": parts}:
            return " . ".join(map(_text, parts))
        case {"goto": {"target": target}}:
            return f"goto {target}"
        case {"elem": {"val": value}}:
            return _text(value)
    try:
        return str(ipaddress.ip_address(element)) if isinstance(element, str) else str(element)
    except ValueError:
        return str(element)
