"""Rewrites a table so that every packet meets either its old or its new rules.

Deleting and recreating a table in one transaction does not achieve that. The kernel attaches the
old and the new base chains side by side, and then switches both at once. A packet that has passed
the new chain while it was still empty can find the old one already empty.
"""

from __future__ import annotations

from agent.nft import compare
from agent.nft.table import Table, change_commands
from swarm.linux.nftables import Listing


def in_place(table: Table, listing: Listing | None) -> tuple[list[str], list[str]] | None:
    """Return two transactions that turn a listed table into ``table``, or None if there are none.

    The first replaces the rules and adds what is missing, and the second deletes the chains and
    sets that are no longer wanted. The other sets keep their elements. A chain's hook cannot be
    changed in place, so a chain that moves to another one needs a new name.
    """
    if listing is None or compare.is_dormant(listing):
        return None
    flushes = []
    leftover_chains = []
    leftover_sets = []
    for item in listing:
        if chain := item.get("chain"):
            wanted = table.chains.get(chain["name"])
            if wanted is None:
                leftover_chains.append(f"chain {table.name} {chain['name']}")
            elif compare.has_hook(chain, wanted):
                flushes.append(f"flush chain {table.name} {chain['name']}")
            else:
                return None
        listed = item.get("set") or item.get("map")
        if listed and listed["name"] not in {*table.sets, *table.logs}:
            leftover_sets.append(f"set {table.name} {listed['name']}")
    cleanup = [f"flush {chain}" for chain in leftover_chains]
    cleanup += [f"delete {leftover}" for leftover in (*leftover_sets, *leftover_chains)]
    return flushes + change_commands(None, table, {}, {}), cleanup
