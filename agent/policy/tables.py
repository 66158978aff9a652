"""An nftables table as a value, and the commands that lead from one such value to another. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from agent.balancer.nft_tables import Elements, element_commands
from swarm.linux.nftables import Listing

Element = tuple[str, str, str]
"""The name of a set or map, a key, and its value; empty in a set."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Layout:
    """A table without the elements of its sets.

    Attributes:
        table: family and name.
        chains: the rules of each chain.
        hooks: type, hook and priority of the base chains.
        sets: the type of each set and map whose elements the agent writes.
        logs: the definition of each set whose elements the kernel writes. They survive every change.
        counters: the named counters, which survive too.
    """

    table: str
    chains: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    hooks: Mapping[str, str] = field(default_factory=dict)
    sets: Mapping[str, str] = field(default_factory=dict)
    logs: Mapping[str, str] = field(default_factory=dict)
    counters: tuple[str, ...] = ()

    def elements(self, elements: Iterable[Element]) -> Elements:
        """Return elements by the full name of their set; every set is listed."""
        return {f"{self.table} {name}": {} for name in self.sets} | _by_set(self.table, elements)


def change_commands(
    old: Layout, new: Layout, before: Iterable[Element] = (), after: Iterable[Element] = ()
) -> list[str]:
    """Return the commands that change a table; ``before`` and ``after`` need only have the elements that differ."""
    table = new.table
    changed = [name for name, rules in new.chains.items() if old.chains.get(name) != rules]
    gone = sorted(old.chains.keys() - new.chains.keys())
    commands = [] if old.counters else [f"add table {table}"]
    commands += (f"add counter {table} {name}" for name in new.counters if name not in old.counters)
    for name, types in {**new.sets, **new.logs}.items():
        if name not in old.sets and name not in old.logs:
            commands.append(f"add {_kind(types)} {table} {name} {{ type {types}; }}")
    for name in changed:
        if name not in old.chains:
            hook = f" {{ {new.hooks[name]}; policy accept; }}" if name in new.hooks else ""
            commands.append(f"add chain {table} {name}{hook}")
    commands += (f"flush chain {table} {name}" for name in (*changed, *gone) if name in old.chains)
    commands += (f"add rule {table} {name} {rule}" for name in changed for rule in new.chains[name])
    commands += element_commands(_by_set(table, before), _by_set(table, after))
    commands += (f"delete chain {table} {name}" for name in gone)
    commands += (f"delete set {table} {name}" for name in old.sets if name not in new.sets)
    return commands


def create_commands(layout: Layout, elements: Iterable[Element] = ()) -> list[str]:
    """Return the commands that create a table."""
    return change_commands(Layout(table=layout.table), layout, (), elements)


def replace_commands(found: Listing, layout: Layout, elements: Iterable[Element]) -> list[str]:
    """Return the commands that replace a table with unknown contents, and keep its logs and counters."""
    table = layout.table
    chains = [item["chain"]["name"] for item in found if "chain" in item]
    sets = [item.get("set") or item["map"] for item in found if "set" in item or "map" in item]
    return [
        f"add table {table}",
        *(f"flush chain {table} {name}" for name in chains),
        *(f"delete set {table} {each['name']}" for each in sets if each["name"] not in layout.logs),
        *(f"delete chain {table} {name}" for name in chains),
        *create_commands(layout, elements),
    ]


def _kind(types: str) -> str:
    return "map" if " : " in types else "set"


def _by_set(table: str, elements: Iterable[Element]) -> dict[str, dict[str, str]]:
    found: dict[str, dict[str, str]] = {}
    for name, key, value in elements:
        found.setdefault(f"{table} {name}", {})[key] = value
    return found
