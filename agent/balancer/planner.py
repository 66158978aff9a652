"""Computes incremental updates of a load-balancing table. This module does no I/O.

Changing one backend usually touches only a few set elements, because chains are shared or reused.
"""

from __future__ import annotations

import itertools
import operator
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from random import Random
from typing import Final, NamedTuple

from agent.balancer.backends import Frontend, PublishedPort, Slots, Target
from agent.balancer.rules import Layout
from agent.balancer.turns import Cycle, TurnChains
from agent.nft import Chain, Elements, Table
from swarm.util.ip import IPAddress

HASH_SEED: Final = 0x6F76
"""Seed of the session affinity hash. It is fixed so that all nodes choose the same backend."""


class Update(NamedTuple):
    """A change to an nftables table, in which ``elements`` take the place of ``replaced``.

    If ``replaced`` is None, all elements are replaced. If ``table`` is None, the table is deleted.
    """

    table: Table | None
    elements: Elements
    replaced: Elements | None


class _Service(NamedTuple):
    """A service's slots, and the chain that picks one. With a ``cycle``, the chain is its own."""

    slots: Slots
    chain: str = ""
    cycle: Cycle | None = None


class _Undo(NamedTuple):
    """What an update has replaced. ``services`` has only those that it has changed."""

    services: Mapping[Frontend, _Service | None]
    gateways: Mapping[Target, IPAddress]
    table: Table
    exists: bool | None


class ServiceTable:
    """Tracks the services that are installed in one nftables table.

    ``seed`` determines with which backends the services begin, and should differ between nodes.
    """

    def __init__(self, layout: Layout, seed: int = 0) -> None:
        self.name = layout.table.name
        self._layout = layout
        self._services: dict[Frontend, _Service] = {}
        self._turns = TurnChains(Random(seed))  # noqa: S311  # only spreads connections
        self._shared: dict[str, Chain] = {}
        self._chains_version = (0, 0)
        self._gateways: Mapping[Target, IPAddress] = {}
        self._table = layout.table
        self.exists: bool | None = None
        """Whether the kernel's table contains any service, or None if that is unknown."""
        self._undo = _Undo({}, {}, self._table, None)

    def forget(self) -> None:
        """Make the next :meth:`update` rewrite the whole table. It must be given all services."""
        self._services = {}
        self.exists = None

    def update(
        self, services: Mapping[Frontend, Slots | None], gateways: Mapping[Target, IPAddress]
    ) -> Update | None:
        """Record changed services, and return the nftables update, or None if none is needed.

        Call :meth:`undo` if the kernel rejects the update.

        Args:
            services: the slots of each service that may have changed, or None if it was removed.
            gateways: the subnet gateway of every backend on this node.
        """
        before = {frontend: self._services.get(frontend) for frontend in services}
        undo = self._undo = _Undo(before, self._gateways, self._table, self.exists)
        self._gateways = dict(gateways)
        if not self.exists:
            self._shared = {}
            self._turns.reset({}, {})
        after = {}
        for frontend, slots in services.items():
            after[frontend] = self._with_chain(frontend, slots, before[frontend])
        self._put(after)
        chains_version = self._turns.version, len(self._shared)
        if chains_version != self._chains_version:
            self._chains_version = chains_version
            chains = {**self._layout.table.chains, **self._shared, **self._turns.chains}
            self._table = replace(self._table, chains=chains)
        self.exists = bool(self._services)
        if not self.exists:
            # Remove an unused table, because its connection tracking slows down every packet.
            empty = self._layout.table if self._layout.table.user_chain else None
            return None if undo.exists is False else Update(empty, {}, None)
        if not undo.exists:
            return Update(self._table, self._elements(after, before, gateways), None)
        added, removed = _changed_gateways(self._gateways, undo.gateways)
        elements = self._elements(after, before, added)
        replaced = self._elements(before, after, removed)
        return None if elements == replaced else Update(self._table, elements, replaced)

    def undo(self) -> None:
        """Revert the last :meth:`update` after the kernel has rejected it."""
        services, self._gateways, self._table, self.exists = self._undo
        self._put(services)
        known = self._table.chains
        self._shared = {name: chain for name, chain in self._shared.items() if name in known}
        used = {
            service.chain: service.cycle for service in self._services.values() if service.cycle
        }
        self._turns.reset(used, known)

    def _put(self, services: Mapping[Frontend, _Service | None]) -> None:
        for frontend, service in services.items():
            if service is None:
                self._services.pop(frontend, None)
            else:
                self._services[frontend] = service

    def _with_chain(
        self, frontend: Frontend, slots: Slots | None, old: _Service | None
    ) -> _Service | None:
        """Choose the chain for a service's slots. It keeps its counter while their number stays."""
        size = len(slots.targets) if slots and self._layout.balances else 0
        needs_counter = slots is not None and size > 1 and slots.in_turn and not slots.sticky
        if old and old.cycle:
            if slots and needs_counter and old.cycle.size == size:
                return _Service(slots, old.chain, old.cycle)
            self._turns.release(old.cycle, old.chain)
        if slots is None:
            return None
        if needs_counter:
            cycle = Cycle(_suffix(frontend), size)
            return _Service(slots, self._turns.take(cycle), cycle)
        return _Service(slots, self._shared_chain(_suffix(frontend), slots) if size else "")

    def _shared_chain(self, suffix: str, slots: Slots) -> str:
        """Return the name of the chain that picks a slot at random or by the client's address."""
        size = len(slots.targets)
        name = f"{'hash' if slots.sticky else 'pick'}{suffix}-{size}"
        if name not in self._shared:
            select = f"numgen random mod {size}"
            if slots.sticky:
                select = f"jhash {self._layout.groups[suffix].ip} saddr mod {size} seed {HASH_SEED}"
            self._shared[name] = Chain(rules=(f"meta mark set {select}",))
        return name

    def _elements(
        self,
        services: Mapping[Frontend, _Service | None],
        others: Mapping[Frontend, _Service | None],
        gateways: Mapping[Target, IPAddress],
    ) -> Elements:
        """Return the set elements for services and hairpin NAT, but not those in ``others``."""
        elements: dict[str, dict[str, str]] = defaultdict(dict)
        for frontend, service in services.items():
            if service is None:
                continue
            slots = service.slots
            suffix = _suffix(frontend)
            key = str(frontend)
            other = others[frontend]
            if other is None:
                elements[f"known{suffix}"][key] = ""
            if not self._layout.balances:
                if slots.targets:
                    elements[f"published{suffix}"][key] = f"{slots.targets[0]}"
                continue
            if slots.targets and (other is None or other.chain != service.chain):
                elements[f"vips{suffix}"][key] = f"jump {service.chain}"
            targets = elements[f"slots{suffix}"]
            for mark in _differences(slots.targets, other.slots.targets if other else ()):
                targets[f"{key} . {mark}"] = f"{slots.targets[mark]}"
        for target, gateway in gateways.items():
            elements[f"self{gateway.version}"][f"{target} . {target}"] = f"{gateway}"
        return elements


def _changed_gateways(
    new: Mapping[Target, IPAddress], old: Mapping[Target, IPAddress]
) -> tuple[Mapping[Target, IPAddress], Mapping[Target, IPAddress]]:
    """Return the gateways to write, and those that they replace.

    Addresses are slow to hash, and operations on whole sets and dictionaries reuse their hashes.
    """
    added = {target: new[target] for target in set(new).difference(old)}
    removed = {target: old[target] for target in set(old).difference(new)}
    are_others_unchanged = {**old, **added} == {**new, **removed}
    return (added, removed) if are_others_unchanged else (new, old)


def _differences(targets: Sequence[Target], others: Sequence[Target]) -> list[int]:
    """Return the positions at which ``targets`` may differ from ``others``.

    A slot that has not changed holds the same object, which is far quicker to test than equality.
    """
    changed = itertools.compress(itertools.count(), map(operator.is_not, targets, others))
    return [*changed, *range(len(others), len(targets))]


def _suffix(frontend: Frontend) -> str:
    has_address = isinstance(frontend, PublishedPort) and frontend.address is not None
    return f"{frontend.version}at" if has_address else f"{frontend.version}"
