"""Describes nftables tables, and builds the commands that change them. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from swarm.linux.nftables import Listing

Elements = Mapping[str, Mapping[str, str]]
"""The elements of a table, as ``{set or map name: {key: value}}``. Sets have empty values."""

CHUNK: Final = 64
"""Maximum number of elements per nft command. Larger commands are slower per element."""


class Chain(NamedTuple):
    """An nftables chain with its rules in nft syntax.

    ``hook`` has the form ``input priority 0`` for a base chain, and is empty for a regular chain.
    """

    hook: str = ""
    rules: tuple[str, ...] = ()
    type: str = "filter"


@dataclass(frozen=True, slots=True, kw_only=True)
class Table:
    """The definition of an nftables table, without the elements of its sets.

    Attributes:
        name: family and name.
        owner: the part of the agent under whose name repairs are logged and counted.
        sets: the type of each set and map whose elements the agent writes.
        logs: the definition of each set whose elements the kernel writes, or expires. They survive
            every change.
        counters: the named counters, which survive too.
        timeout_policies: the definition of each named conntrack timeout policy.
        user_chain: a chain for the user's own rules. In a table that has one, other additions stay
            as well.
        is_guard: whether the table restricts traffic that other tables in its namespace let in.
            These are never restored without it.
    """

    name: str
    owner: str = field(default="dataplane", compare=False)
    chains: Mapping[str, Chain] = field(default_factory=dict, hash=False)
    sets: Mapping[str, str] = field(default_factory=dict, hash=False)
    logs: Mapping[str, str] = field(default_factory=dict, hash=False)
    counters: tuple[str, ...] = ()
    timeout_policies: Mapping[str, str] = field(default_factory=dict, hash=False)
    user_chain: str = ""
    is_guard: bool = False


def with_rules(chains: Mapping[str, Chain], rules: Iterable[str]) -> dict[str, Chain]:
    """Return a copy of ``chains`` with rules appended. Each rule starts with its chain's name."""
    extended = dict(chains)
    for line in rules:
        name, _, rule = line.partition(" ")
        chain = extended[name]
        extended[name] = chain._replace(rules=(*chain.rules, rule))
    return extended


def change_commands(old: Table | None, new: Table, before: Elements, after: Elements) -> list[str]:
    """Return the commands that create a table or change it from ``old`` to ``new``.

    ``before`` and ``after`` only need to contain the elements that differ.
    """
    table = new.name
    commands = []
    if old is None:
        old = Table(name=table)
        commands = [f"add table {table}"]
        if new.user_chain:
            commands.append(f"add chain {table} {new.user_chain}")
    changed = [name for name, chain in new.chains.items() if old.chains.get(name) != chain]
    gone = sorted(old.chains.keys() - new.chains.keys())
    commands += (f"add counter {table} {name}" for name in new.counters if name not in old.counters)
    for name, policy in new.timeout_policies.items():
        if name not in old.timeout_policies:
            commands.append(f"add ct timeout {table} {name} {{ {policy}; }}")
    for name, types in {**new.sets, **new.logs}.items():
        if name not in old.sets and name not in old.logs:
            commands.append(set_command(table, name, types))
            if new.user_chain:
                commands.append(f"flush {set_kind(types)} {table} {name}")
    for name in changed:
        if name not in old.chains:
            hook, _, kind = new.chains[name]
            base = f" {{ type {kind} hook {hook}; policy accept; }}" if hook else ""
            commands.append(f"add chain {table} {name}{base}")
    # A table with a user's chain is never deleted, so even a chain that is new to us may have
    # rules.
    flushed = (name for name in (*changed, *gone) if name in old.chains or new.user_chain)
    commands += (f"flush chain {table} {name}" for name in flushed)
    for name in changed:
        commands += (f"add rule {table} {name} {rule}" for rule in new.chains[name].rules)
    commands += _element_commands(table, before, after)
    commands += (f"delete chain {table} {name}" for name in gone)
    unwanted = {**old.sets, **old.logs}.keys() - {*new.sets, *new.logs}
    commands += (f"delete set {table} {name}" for name in sorted(unwanted))
    return commands


def replace_commands(
    table: Table, elements: Elements, found: Listing | None = None, listed: Elements | None = None
) -> list[str]:
    """Return the commands that rewrite a whole table.

    Given the current listing in ``found``, the logs, the counters and the chains that are still
    wanted are preserved. Given its elements in ``listed``, so are the sets. This matters because
    the kernel runs a deleted chain's rules until shortly after the transaction, and their lookups
    would fail.
    """
    # A chain cannot be deleted while a verdict refers to it.
    wanted = {name for name, types in table.sets.items() if not types.endswith("verdict")}
    kept = {}
    if listed and not table.user_chain:
        kept = {name: items for name, items in listed.items() if name in wanted}
    if found is not None:
        clear = _clear_commands(table, found, kept)
    elif table.user_chain:
        clear = []
    else:
        clear = delete_commands(table.name)
    return clear + change_commands(None, table, kept, elements)


def _clear_commands(table: Table, listing: Listing, kept: Elements) -> list[str]:
    """Return the commands that flush all chains, and delete the objects that cannot be reused."""
    flushes = []
    set_deletions = []
    chain_deletions = []
    for item in listing:
        listed_set = item.get("set") or item.get("map")
        if listed_set:
            name = listed_set["name"]
            if name not in table.logs and name not in kept:
                set_deletions.append(f"delete set {table.name} {name}")
        elif "chain" in item:
            name = item["chain"]["name"]
            has_hook = "hook" in item["chain"]
            flushes.append(f"flush chain {table.name} {name}")
            if name not in table.chains or has_hook != bool(table.chains[name].hook):
                chain_deletions.append(f"delete chain {table.name} {name}")
    return flushes + set_deletions + chain_deletions


def delete_commands(name: str) -> list[str]:
    """Return the commands that delete a table if it exists.

    The table is added first, because deleting a missing table is an error.
    """
    return [f"add table {name}", f"delete table {name}"]


def set_command(table: str, name: str, types: str) -> str:
    definition = types if types.startswith("typeof") else f"type {types}"
    return f"add {set_kind(types)} {table} {name} {{ {definition}; }}"


def set_kind(types: str) -> str:
    return "map" if " : " in types else "set"


def missing_elements(elements: Elements, others: Elements) -> Elements:
    """Return the ``elements`` that ``others`` lack or give another value, without empty sets."""
    missing = {}
    for name, items in elements.items():
        present = others.get(name, {})
        if different := {key: value for key, value in items.items() if present.get(key) != value}:
            missing[name] = different
    return missing


def _element_commands(table: str, before: Elements, after: Elements) -> list[str]:
    commands: list[str] = []
    for name, items in sorted(missing_elements(before, after).items()):
        commands += _chunks(f"delete element {table} {name}", list(items))
    for name, items in sorted(missing_elements(after, before).items()):
        added = [f"{key} : {value}" if value else key for key, value in items.items()]
        commands += _chunks(f"add element {table} {name}", added)
    return commands


def _chunks(command: str, elements: Sequence[str]) -> Iterator[str]:
    for start in range(0, len(elements), CHUNK):
        yield f"{command} {{ {', '.join(elements[start : start + CHUNK])} }}"
