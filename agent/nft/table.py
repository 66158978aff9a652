"""Describes nftables tables, and builds the commands that change them. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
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
        user_chain: a chain for the user's own rules. In a table that has one, other additions stay
            as well.
        obsolete: a regex for the ``KIND NAME`` of objects from earlier releases, which are deleted
            from a table with a user chain.
        is_guard: whether the table restricts traffic that other tables in its namespace let in.
            These are never restored without it.
    """

    name: str
    owner: str = field(default="dataplane", compare=False)
    chains: Mapping[str, Chain] = field(default_factory=dict, hash=False)
    sets: Mapping[str, str] = field(default_factory=dict, hash=False)
    logs: Mapping[str, str] = field(default_factory=dict, hash=False)
    counters: tuple[str, ...] = ()
    user_chain: str = ""
    obsolete: str = ""
    is_guard: bool = False


def with_rules(chains: Mapping[str, Chain], rules: Iterable[str]) -> dict[str, Chain]:
    """Return a copy of ``chains`` with rules appended. Each rule starts with its chain's name."""
    found = dict(chains)
    for name, _, rule in (line.partition(" ") for line in rules):
        found[name] = found[name]._replace(rules=(*found[name].rules, rule))
    return found


def change_commands(old: Table | None, new: Table, before: Elements, after: Elements) -> list[str]:
    """Return the commands that create a table or change it from ``old`` to ``new``.

    ``before`` and ``after`` only need to contain the elements that differ.
    """
    table, commands = new.name, []
    if old is None:
        old, commands = Table(name=table), [f"add table {table}"]
        commands += [f"add chain {table} {new.user_chain}"] if new.user_chain else []
    changed = [name for name, chain in new.chains.items() if old.chains.get(name) != chain]
    gone = sorted(old.chains.keys() - new.chains.keys())
    commands += (f"add counter {table} {name}" for name in new.counters if name not in old.counters)
    for name, types in {**new.sets, **new.logs}.items():
        if name not in old.sets and name not in old.logs:
            commands.append(set_command(table, name, types))
            commands += [f"flush {_kind(types)} {table} {name}"] if new.user_chain else []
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
    # Verdicts would keep their chains from being deleted.
    wanted = {each for each, types in table.sets.items() if not types.endswith("verdict")}
    kept = {k: v for k, v in (listed or {}).items() if k in wanted and not table.user_chain}
    name, clear = table.name, [] if table.user_chain else delete_commands(table.name)
    if found is not None:
        chains = {each["name"]: "hook" in each for item in found if (each := item.get("chain"))}
        hooked = {each: bool(chain.hook) for each, chain in table.chains.items()}
        sets = [each["name"] for item in found if (each := item.get("set") or item.get("map"))]
        clear = [
            *(f"flush chain {name} {each}" for each in chains),
            *(f"delete set {name} {each}" for each in sets if each not in {*table.logs, *kept}),
            *(f"delete chain {name} {each}" for each in chains if chains[each] != hooked.get(each)),
        ]
    return clear + change_commands(None, table, kept, elements)


def delete_commands(name: str) -> list[str]:
    """Return the commands that delete a table if it exists.

    The table is added first, because deleting a missing table is an error.
    """
    return [f"add table {name}", f"delete table {name}"]


def set_command(table: str, name: str, types: str) -> str:
    definition = types if types.startswith("typeof") else f"type {types}"
    return f"add {_kind(types)} {table} {name} {{ {definition}; }}"


def _kind(types: str) -> str:
    return "map" if " : " in types else "set"


def _element_commands(table: str, before: Elements, after: Elements) -> list[str]:
    commands: dict[str, list[str]] = {"delete": [], "add": []}
    for name in sorted({*before, *after}):
        old, new = before.get(name, {}), after.get(name, {})
        changes = {
            "delete": [key for key, value in old.items() if new.get(key) != value],
            "add": [f"{key}{v and ' : '}{v}" for key, v in new.items() if old.get(key) != v],
        }
        for verb, elements in changes.items():
            for start in range(0, len(elements), CHUNK):
                chunk = ", ".join(elements[start : start + CHUNK])
                commands[verb].append(f"{verb} element {table} {name} {{ {chunk} }}")
    return commands["delete"] + commands["add"]
