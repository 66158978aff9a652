"""Compares an nftables table in the kernel with its desired state.

nftables lists a rule in a different form from the one it was written in. To obtain the expected
listing, the rules are created once in a scratch network namespace.
"""

from __future__ import annotations

import contextlib
import functools
import ipaddress
import threading
from dataclasses import replace
from typing import Any, Final

import structlog

from agent.nft.table import Chain, Elements, Table, change_commands, set_kind
from swarm.errors import HostError
from swarm.linux.netns import in_new_netns
from swarm.linux.nftables import LibraryCrashError, Listing, Nftables, NftablesError

MAX_REMEMBERED: Final = 16384
"""Maximum number of tables whose expected listing is cached. Each takes two hashes."""

_remembered: dict[int, int] = {}
_lock = threading.Lock()

log = structlog.get_logger(component="nftables")


def read(nft: Nftables, table: Table) -> Listing | None:
    """List a table for comparison, or return None if it is missing.

    Sets that the kernel fills can be huge, so they are skipped if possible. If another program
    has added something that crashes libnftables, the listing is incomplete, so that the table
    counts as changed and is rewritten.
    """
    try:
        return _read(nft, table)
    except LibraryCrashError as error:
        log.warning("nftables.unreadable", reason=str(error))
        return _read_own_parts(nft, table) if table.user_chain else _outline(nft, table.name)


def _read(nft: Nftables, table: Table) -> Listing | None:
    family, name = table.name.split()
    if table.sets or not table.logs:
        return nft.list_table(family, name)
    if not nft.has_table(family, name):
        return None
    listing: Listing = []
    for chain in sorted(nft.chains(family, name)):
        listing += nft.query(f"list chain {table.name} {chain}")
    return listing or None


def _outline(nft: Nftables, table: str) -> Listing:
    """Return a listing with only the names of a table's chains."""
    return [{"chain": {"name": chain}} for chain in sorted(nft.chains(*table.split()))]


def _read_own_parts(nft: Nftables, table: Table) -> Listing:
    """List those of our chains and sets that can be listed, without the user's."""
    parts = [f"chain {table.name} {name}" for name in table.chains]
    parts += [f"{set_kind(types)} {table.name} {name}" for name, types in table.sets.items()]
    listing: Listing = []
    for part in parts:
        with contextlib.suppress(NftablesError, LibraryCrashError):
            listing += nft.query(f"list {part}")
    return listing


def difference(table: Table, listing: Listing | None, elements: Elements | None = None) -> str:
    """Return the name of the first part in which a listing differs from a table, or "".

    Set elements are only compared if ``elements`` is given.

    Raises:
        HostError: the kernel refused.
    """
    if listing is None or is_dormant(listing):
        return "table"
    chains = {item["chain"]["name"]: item["chain"] for item in listing if "chain" in item}
    has_others = not table.user_chain and chains.keys() - table.chains.keys()
    if has_others or not all(
        name in chains and has_hook(chains[name], chain) for name, chain in table.chains.items()
    ):
        return "chains"
    if _rules(table, listing) != _expected_rules(table):
        return "rules"
    if elements is not None:
        listed = listed_elements(listing)
        for name in table.sets:
            if listed.get(name) != elements.get(name, {}):
                return f"elements of {name}"
    return ""


def listed_elements(listing: Listing) -> Elements:
    """Return a listing's set and map elements in nft syntax, skipping sets with timeouts."""
    elements: dict[str, dict[str, str]] = {}
    for item in listing:
        listed = item.get("set") or item.get("map")
        if listed is None or "timeout" in listed.get("flags", ()):
            continue
        entries = listed.get("elem", ())
        if "map" in item:
            elements[listed["name"]] = {_text(key): _text(value) for key, value in entries}
        else:
            elements[listed["name"]] = {_text(key): "" for key in entries}
    return elements


def is_dormant(listing: Listing) -> bool:
    return any(item.get("table", {}).get("flags") for item in listing)


def has_hook(listed: dict[str, Any], chain: Chain) -> bool:
    """Return whether a listed chain has the type, hook, priority and policy of ``chain``."""
    return tuple(listed.get(key) for key in ("type", "hook", "prio", "policy")) == _hook(chain)


def _hook(chain: Chain) -> tuple[object, ...]:
    if not chain.hook:
        return (None, None, None, None)
    hook, *_, priority = chain.hook.split()
    return (chain.type, hook, int(priority), "accept")


def _rules(table: Table, listing: Listing) -> int:
    """Return a hash of the rules in a table's own chains, without chain names and counts."""
    chains: dict[str, list[object]] = {name: [] for name in table.chains}
    for item in listing:
        rule = item.get("rule")
        if rule and rule["chain"] in chains:
            parts = ("counter" if _is_counter(part) else part for part in rule["expr"])
            chains[rule["chain"]].append(list(parts))
    return hash(repr(list(chains.values())))


def _is_counter(part: Any) -> bool:
    return isinstance(part, dict) and isinstance(part.get("counter"), dict)


def _expected_rules(table: Table) -> int:
    """Return the hash of a table's rules as the kernel would list them.

    The temporary copy of the table has no hooks, so it needs no devices. Tables that differ only in
    the names and hooks of their chains, as those of routers do, share one result.
    """
    rules = [chain.rules for chain in table.chains.values()]
    key = hash(repr((replace(table, chains={}), rules)))
    with _lock:
        if key not in _remembered:
            chains = {name: Chain(rules=chain.rules) for name, chain in table.chains.items()}
            nft = _scratch()
            nft.run("\n".join(change_commands(None, replace(table, chains=chains), {}, {})))
            try:
                listing = nft.query(f"list table {table.name}")
            finally:
                nft.run(f"delete table {table.name}")
            if len(_remembered) >= MAX_REMEMBERED:
                _remembered.clear()
            _remembered[key] = _rules(table, listing)
        return _remembered[key]


@functools.cache
def _scratch() -> Nftables:
    try:
        with in_new_netns():
            return Nftables()
    except OSError as error:
        raise HostError(f"cannot create a network namespace: {error.strerror}") from error


def _text(element: Any) -> str:
    match element:
        case {"concat": parts}:
            return " . ".join(map(_text, parts))
        case {"goto": {"target": target}}:
            return f"goto {target}"
        case {"jump": {"target": target}}:
            return f"jump {target}"
        case {"elem": {"val": value}}:  # with a counter
            return _text(value)
        case str() if "::" in element or element.count(":") > 5:
            with contextlib.suppress(ValueError):
                return str(ipaddress.ip_address(element))
    return str(element)
