"""Writes nftables tables, and restores them when another program changes them."""

from __future__ import annotations

import contextlib
import functools
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from pathlib import Path

import structlog

from agent.linux.netlink import NETLINK_NETFILTER, NetlinkSocket
from agent.nft import compare, direct
from agent.nft.table import Elements, Table, change_commands, missing_elements, replace_commands
from agent.nft.user_rules import UserRules
from agent.places import Place
from swarm.errors import HostError, NotFoundError, SwarmError
from swarm.linux.nftables import LibraryCrashError, Nftables, NftablesError

LogKeys = Mapping[str, Collection[str]]
"""Elements of the sets that the kernel fills, by the name of the set."""

log = structlog.get_logger(component="nftables")


@dataclass(slots=True)
class _Kept:
    """A managed table. ``verified`` is the ruleset generation at which it was last intact."""

    table: Table
    elements: dict[str, dict[str, str]]
    verified: int | None = None
    is_companion: bool = False


class TableWriter:
    """Writes and repairs the agent's nftables tables in all namespaces. Not thread-safe.

    Args:
        run: calls a function inside a namespace, with its nftables context. Raises NotFoundError if
            the namespace is gone.
        state_dir: where the rules that users add to a table are saved.
        companion: returns the table, if any, that a namespace needs as long as it has other tables.
        use_netlink: whether small changes bypass the context; see :mod:`agent.nft.direct`.

    Attributes:
        repairs: the number of table repairs, keyed by the component that owns the table.
        problems: why a table cannot be restored, by place and name.
    """

    def __init__(
        self,
        run: Callable[[Place, Callable[[Nftables], object]], object],
        state_dir: Path | None = None,
        *,
        companion: Callable[[Place], Table | None],
        use_netlink: bool = True,
    ) -> None:
        self._use_netlink = use_netlink
        self._companion = companion
        self._user_rules = UserRules(state_dir)
        self._run = run
        self._places: dict[Place, dict[str, _Kept]] = {}
        self.repairs: Counter[str] = Counter()
        self.problems: dict[tuple[Place, str], str] = {}

    def put(
        self, place: Place, table: Table, elements: Elements, replaced: Elements | None = None
    ) -> None:
        """Write a table in one transaction. On failure, the previous version stays in force.

        Args:
            place: the namespace of the table.
            table: the wanted chains and sets.
            elements: all wanted elements, or only the new ones if ``replaced`` is given.
            replaced: the elements to remove. This makes a small change to a large table cheap.
        """
        self._write(place, table, elements, replaced)
        if self.has_companion(place):
            return
        companion = self._companion(place)
        if companion is not None:
            self._write(place, companion, {}, None)
            self._places[place][companion.name].is_companion = True

    def has_companion(self, place: Place) -> bool:
        return any(kept.is_companion for kept in self._places.get(place, {}).values())

    def _write(
        self, place: Place, table: Table, elements: Elements, replaced: Elements | None
    ) -> None:
        kept = self._places.get(place, {}).get(table.name)
        if kept is None:
            self._run(place, lambda nft: self._replace(nft, place, table, elements))
            self.adopt(place, table, elements)
            return
        before: dict[str, dict[str, str]] = {}
        outgoing = kept.elements if replaced is None else replaced
        for touched in (outgoing, elements):
            for name, keys in touched.items():
                present = kept.elements.get(name, {})
                before.setdefault(name, {}).update((k, present[k]) for k in keys if k in present)

        def change(nft: Nftables) -> None:
            if has_same_layout and self._use_netlink:
                netlink = direct.socket_of(nft)
                if direct.change_elements(netlink, table, before, elements):
                    self._note_transaction(place, lambda: direct.generation(netlink))
                    return
            commands = "\n".join(change_commands(kept.table, table, before, elements))
            if not commands:
                return
            try:
                nft.run(commands)
                self.note_own_transaction(place)
            except NftablesError:
                if replaced is None:
                    self._replace(nft, place, table, elements)
                elif self._restore(nft, place, kept):
                    nft.run(commands)
                else:
                    raise

        has_same_layout = table is kept.table or table == kept.table
        is_changed = missing_elements(before, elements) or missing_elements(elements, before)
        if is_changed or not has_same_layout:
            self._run(place, change)
        kept.table = table
        for name, keys in before.items():
            present = kept.elements.setdefault(name, {})
            for key in keys:
                del present[key]
            present.update(elements.get(name, {}))
            if not present:
                del kept.elements[name]

    def find_in_logs(self, place: Place, table: Table, keys: LogKeys) -> set[str] | None:
        """Return the ``keys`` that are in a table's logs, or None if a log is missing."""
        found: list[list[str] | None] = []

        def find(nft: Nftables) -> None:
            netlink = direct.socket_of(nft)
            for name, wanted in keys.items():
                found.append(direct.find_elements(netlink, table, name, wanted))

        self._run(place, find)
        return None if None in found else set().union(*filter(None, found))

    def prune_logs(self, place: Place, table: Table, keys: LogKeys) -> None:
        """Delete elements that the kernel has added to a table's sets, unless one is gone."""
        logged = {name: dict.fromkeys(elements, "") for name, elements in keys.items()}
        commands = "\n".join(change_commands(table, table, logged, {}))

        def delete(nft: Nftables) -> None:
            with contextlib.suppress(NftablesError):  # the table was deleted in the meantime
                nft.run(commands)
                self.note_own_transaction(place)

        self._run(place, delete)

    def note_own_transaction(self, place: Place) -> None:
        """Keep tables verified if ours was the only transaction, as listing large ones is slow.

        Call this inside the namespace, right after the transaction.
        """
        self._note_transaction(place, _generation)

    def _note_transaction(self, place: Place, read_generation: Callable[[], int]) -> None:
        tables = self._places.get(place, {}).values()
        verified = [kept for kept in tables if kept.verified is not None]
        if not verified:
            return
        generation = read_generation()
        for kept in verified:
            kept.verified = generation if kept.verified == generation - 1 else None

    def adopt(self, place: Place, table: Table, elements: Elements) -> None:
        """Start managing a table that already exists in the kernel."""
        copied = {name: dict(items) for name, items in elements.items() if items}
        self._places.setdefault(place, {})[table.name] = _Kept(table, copied)

    def remove(self, place: Place, name: str) -> None:
        """Delete a table if it exists, even if this writer did not write it."""

        def delete(nft: Nftables) -> None:
            if nft.has_table(*name.split()):
                nft.run(f"delete table {name}")

        self._run(place, delete)
        self._places.get(place, {}).pop(name, None)
        self.problems.pop((place, name), None)
        remaining = list(self._places.get(place, {}).values())
        if len(remaining) == 1 and remaining[0].is_companion:
            self.remove(place, remaining[0].table.name)

    def forget(self, place: Place | None = None) -> None:
        """Stop managing the tables of one namespace, or of all. They stay in the kernel."""
        places = list(self._places) if place is None else [place]
        for forgotten in places:
            for name in self._places.pop(forgotten, ()):
                self.problems.pop((forgotten, name), None)

    def check(self, place: Place, *, force: bool = True) -> tuple[int, list[str]]:
        """Repair a namespace's tables, and return the number of repairs and any errors.

        Without ``force``, they are compared only if there has been a transaction in that namespace.
        """
        repairs = self.repairs.total()
        failures = []

        def check(kept: _Kept, nft: Nftables) -> None:
            generation = _generation()
            if force or kept.verified != generation:
                kept.verified = None
                self._restore(nft, place, kept)
                if kept.table.user_chain:
                    self._user_rules.save(nft, kept.table)
                kept.verified = generation

        for name, kept in self._places.get(place, {}).items():
            try:
                with contextlib.suppress(NotFoundError):
                    self._run(place, functools.partial(check, kept))
                self.problems.pop((place, name), None)
            except SwarmError as error:
                failures.append(f"cannot restore the nftables table {name}: {error}")
                self.problems[place, name] = failures[-1]
        return self.repairs.total() - repairs, failures

    def restore_guards(self, place: Place) -> None:
        """Repair only the guard tables, which block traffic. This is faster than a full check."""
        for kept in self._guards(place):
            self._run(place, functools.partial(self._restore, place=place, kept=kept))

    def _guards(self, place: Place) -> list[_Kept]:
        return [kept for kept in self._places.get(place, {}).values() if kept.table.is_guard]

    def _restore(self, nft: Nftables, place: Place, kept: _Kept) -> bool:
        """Rewrite a table if it differs from its wanted state, and return whether it did."""
        table = kept.table
        # A listing is not atomic, so another program's transaction can distort it.
        for _ in range(2):
            changed = compare.difference(table, compare.read(nft, table), kept.elements)
            if not changed:
                return False
        self._replace(nft, place, table, kept.elements)
        self.repairs[table.owner] += 1
        event = f"{table.owner}.drifted"
        log.warning(event, place=str(place), table=table.name, changed=changed)
        return True

    def _replace(self, nft: Nftables, place: Place, table: Table, elements: Elements) -> None:
        """Rewrite a whole table, preserving its counters and recorded flows if possible."""
        guards = []
        for kept in self._guards(place):
            if kept.table.name != table.name:
                guards += replace_commands(kept.table, kept.elements)
        if table.user_chain:
            self._user_rules.write_table(nft, table, elements, guards)
            with contextlib.suppress(HostError):  # the next check tries again, and reports it
                self._user_rules.save(nft, table)
            return
        if table.logs:
            with contextlib.suppress(NftablesError, LibraryCrashError):
                listing = nft.list_table(*table.name.split()) or []
                listed = compare.listed_elements(listing)
                nft.run("\n".join(guards + replace_commands(table, elements, listing, listed)))
                return
        nft.run("\n".join(guards + replace_commands(table, elements)))


def _generation() -> int:
    with NetlinkSocket(NETLINK_NETFILTER) as netlink:
        return direct.generation(netlink)
