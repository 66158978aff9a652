"""Computes incremental updates of a load-balancing table. This module does no I/O.

Changing one backend touches only a few set elements, because all services with the same number of
slots share a chain.
"""

from __future__ import annotations

import itertools
import operator
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from agent.balancer.backends import Frontend, PublishedPort, Slots, Target
from agent.balancer.rules import Layout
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


class _Undo(NamedTuple):
    """What an update has replaced. ``services`` has only those that it has changed."""

    services: Mapping[Frontend, Slots | None]
    gateways: Mapping[Target, IPAddress]
    table: Table
    exists: bool | None


class ServiceTable:
    """Tracks the services that are installed in one nftables table."""

    def __init__(self, layout: Layout) -> None:
        self.name = layout.table.name
        self._layout = layout
        self._services: dict[Frontend, Slots] = {}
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
            self._table = self._layout.table
        self._put(services)
        for frontend, slots in services.items():
            if slots is None or not (self._layout.balances and slots.targets):
                continue
            name = _chain_name(frontend, slots)
            if name not in self._table.chains:
                chains = {**self._table.chains, name: self._chain(frontend, slots)}
                self._table = replace(self._table, chains=chains)
        self.exists = bool(self._services)
        if not self.exists:
            # Remove an unused table, because its connection tracking slows down every packet.
            empty = self._layout.table if self._layout.table.user_chain else None
            return None if undo.exists is False else Update(empty, {}, None)
        if not undo.exists:
            return Update(self._table, self._elements(services, before, gateways), None)
        has_new_gateways = self._gateways != undo.gateways
        elements = self._elements(services, before, gateways if has_new_gateways else {})
        replaced = self._elements(before, services, undo.gateways if has_new_gateways else {})
        return None if elements == replaced else Update(self._table, elements, replaced)

    def undo(self) -> None:
        """Revert the last :meth:`update` after the kernel has rejected it."""
        services, self._gateways, self._table, self.exists = self._undo
        self._put(services)

    def _put(self, services: Mapping[Frontend, Slots | None]) -> None:
        for frontend, slots in services.items():
            if slots is None:
                self._services.pop(frontend, None)
            else:
                self._services[frontend] = slots

    def _chain(self, frontend: Frontend, slots: Slots) -> Chain:
        """Return the nftables chain that picks a backend for a new connection."""
        suffix = _suffix(frontend)
        size = len(slots.targets)
        group = self._layout.groups[suffix]
        select = f"numgen random mod {size}"
        if slots.sticky:
            select = f"jhash {group.ip} saddr mod {size} seed {HASH_SEED}"
        mark = f"meta mark set {select}"
        return Chain(rules=(mark, f"dnat {group.ip} to {group.key} . meta mark map @slots{suffix}"))

    def _elements(
        self,
        services: Mapping[Frontend, Slots | None],
        others: Mapping[Frontend, Slots | None],
        gateways: Mapping[Target, IPAddress],
    ) -> Elements:
        """Return the set elements for services and hairpin NAT, but not the slots in ``others``."""
        elements: dict[str, dict[str, str]] = defaultdict(dict)
        for frontend, slots in services.items():
            if slots is None:
                continue
            suffix = _suffix(frontend)
            key = str(frontend)
            elements[f"known{suffix}"][key] = ""
            if not self._layout.balances:
                if slots.targets:
                    elements[f"published{suffix}"][key] = f"{slots.targets[0]}"
                continue
            if slots.targets:
                chain = _chain_name(frontend, slots)
                elements[f"vips{suffix}"][key] = f"goto {chain}"
            targets = elements[f"slots{suffix}"]
            other = others[frontend] or Slots()
            for mark in _differences(slots.targets, other.targets):
                targets[f"{key} . {mark}"] = f"{slots.targets[mark]}"
        for target, gateway in gateways.items():
            elements[f"self{gateway.version}"][f"{target} . {target}"] = f"{gateway}"
        return elements


def _differences(targets: Sequence[Target], others: Sequence[Target]) -> list[int]:
    """Return the positions at which ``targets`` may differ from ``others``.

    A slot that has not changed holds the same object, which is far quicker to test than equality.
    """
    changed = itertools.compress(itertools.count(), map(operator.is_not, targets, others))
    return [*changed, *range(len(others), len(targets))]


def _chain_name(frontend: Frontend, slots: Slots) -> str:
    return f"{'hash' if slots.sticky else 'pick'}{_suffix(frontend)}-{len(slots.targets)}"


def _suffix(frontend: Frontend) -> str:
    has_address = isinstance(frontend, PublishedPort) and frontend.address is not None
    return f"{frontend.version}at" if has_address else f"{frontend.version}"
