"""Computes incremental updates of a load-balancing table. This module does no I/O.

Changing one service touches only a few set elements, because all services with the same number of
slots share a chain.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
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
        self._before = self._contents()

    def _contents(
        self,
    ) -> tuple[dict[Frontend, Slots], Mapping[Target, IPAddress], Table, bool | None]:
        return dict(self._services), self._gateways, self._table, self.exists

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
        self._before = self._contents()
        replaced = self._elements(services) if self.exists else None
        self._gateways = dict(gateways)
        if not self.exists:
            self._table = self._layout.table
        for frontend, slots in services.items():
            if slots is None:
                self._services.pop(frontend, None)
                continue
            self._services[frontend] = slots
            if not (self._layout.balances and slots.targets):
                continue
            name = _chain_name(frontend, slots)
            if name not in self._table.chains:
                chains = {**self._table.chains, name: self._chain(frontend, slots)}
                self._table = replace(self._table, chains=chains)
        existed = self.exists
        self.exists = bool(self._services)
        if self.exists:
            return Update(self._table, self._elements(services), replaced)
        # Remove an unused table, because its connection tracking slows down every packet.
        empty = self._layout.table if self._layout.table.user_chain else None
        return None if existed is False else Update(empty, {}, None)

    def undo(self) -> None:
        """Revert the last :meth:`update` after the kernel has rejected it."""
        self._services, self._gateways, self._table, self.exists = self._before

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

    def _elements(self, frontends: Iterable[Frontend]) -> Elements:
        """Return the nftables set elements for the given services and for hairpin NAT."""
        elements: dict[str, dict[str, str]] = {name: {} for name in self._table.sets}
        for frontend in frontends:
            slots = self._services.get(frontend)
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
            for mark, target in enumerate(slots.targets):
                targets[f"{key} . {mark}"] = f"{target}"
        for target, gateway in self._gateways.items():
            elements[f"self{gateway.version}"][f"{target} . {target}"] = f"{gateway}"
        return elements


def _chain_name(frontend: Frontend, slots: Slots) -> str:
    return f"{'hash' if slots.sticky else 'pick'}{_suffix(frontend)}-{len(slots.targets)}"


def _suffix(frontend: Frontend) -> str:
    has_address = isinstance(frontend, PublishedPort) and frontend.address is not None
    return f"{frontend.version}at" if has_address else f"{frontend.version}"
