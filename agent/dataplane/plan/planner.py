"""Computes the operations that turn an observed state into the wanted one, without I/O."""

from __future__ import annotations

from agent.dataplane.plan.objects import (
    Address,
    Delete,
    Device,
    KernelObject,
    Operation,
    PlannedTable,
    Put,
    ScopeState,
    SetElement,
)


def plan(
    wanted: ScopeState, observed: ScopeState, *, create_first: bool = False
) -> tuple[Operation, ...]:
    """Return the operations that lead from the observed to the wanted state.

    Objects that disappear with their interface or table are not deleted explicitly. An object whose
    content changes is replaced, not deleted first. The ``inet`` tables, which filter packets,
    are rewritten in place (:mod:`agent.nft.rewrite`).

    Args:
        wanted: the objects that must exist.
        observed: the objects that exist. Both states may cover just the same part of a scope.
        create_first: whether to delete last, so that packets always find either the old or the new
            state.
    """
    lost_links = {
        old.ifname
        for key, old in observed.items()
        if isinstance(old, Device) and not _is_same_device(old, wanted.get(key))
    }
    new_tables = {
        (new.family, new.name)
        for key, new in wanted.items()
        if isinstance(new, PlannedTable) and (observed.get(key) != new or new.devices & lost_links)
    }
    old_tables = {
        (old.family, old.name)
        for key, old in observed.items()
        if isinstance(old, PlannedTable) and key not in wanted
    }
    rewritten = {
        key: new
        for key, new in wanted.items()
        if isinstance(new, PlannedTable) and new.family == "inet" and observed.get(key, new) != new
    }
    lasting_sets = {
        (table.family, table.name, name)
        for table in rewritten.values()
        for name in table.definition.sets
    }
    kept: dict[object, KernelObject] = {}
    deletes: list[Delete] = []
    for key, old in observed.items():
        if isinstance(old, SetElement) and (old.family, old.table) in new_tables | old_tables:
            # Rewriting a table may keep its elements or lose them, so all wanted ones are put.
            if key not in wanted and (old.family, old.table, old.set) in lasting_sets:
                deletes.append(Delete(old))
            continue
        if isinstance(old, PlannedTable) and (old.family, old.name) in new_tables:
            continue
        if old.ifname in lost_links:
            if isinstance(old, Device):
                deletes.append(Delete(old))
        elif key in wanted:
            kept[key] = old
        else:
            deletes.append(Delete(old))
    puts = [
        Put(new, replaces=key in kept or key in rewritten)
        for key, new in wanted.items()
        if key not in kept or not new.matches(kept[key])
    ]
    deletes.sort(key=lambda operation: -operation.object.order)
    puts.sort(key=lambda operation: operation.object.order)
    if create_first:
        return (*puts, *deletes)
    # With its last IPv4 address, an interface would also lose its routes and neighbours.
    first = [delete for delete in deletes if not isinstance(delete.object, Address)]
    last = [delete for delete in deletes if isinstance(delete.object, Address)]
    return (*first, *puts, *last)


def _is_same_device(old: Device, new: KernelObject | None) -> bool:
    return isinstance(new, type(old)) and new.fixed == old.fixed
