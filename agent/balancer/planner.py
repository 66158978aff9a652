"""Computes how a table changes with its services. Pure.

A change of one service is a change of a few elements, however many services there are: all services with the
same number of slots share a chain.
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
"""The same on all nodes, so that a client gets the same backend everywhere."""


class Update(NamedTuple):
    """A table with new elements, and those that they replace; None for all. No table: it has to be deleted."""

    table: Table | None
    elements: Elements
    replaced: Elements | None


class ServiceTable:
    """Keeps track of the services in a table."""

    def __init__(self, layout: Layout) -> None:
        self.name = layout.table.name
        self._layout = layout
        self._services: dict[Frontend, Slots] = {}
        self._gateways: Mapping[Target, IPAddress] = {}
        self._table = layout.table
        self.exists: bool | None = None
        """Whether the kernel has services; None if that is not known."""
        self._before = self._contents()

    def _contents(
        self,
    ) -> tuple[dict[Frontend, Slots], Mapping[Target, IPAddress], Table, bool | None]:
        return dict(self._services), self._gateways, self._table, self.exists

    def forget(self) -> None:
        """Have the next :meth:`update`, with all services, write the whole table."""
        self._services, self.exists = {}, None

    def update(
        self, services: Mapping[Frontend, Slots | None], gateways: Mapping[Target, IPAddress]
    ) -> Update | None:
        """Return the change for one transaction, if there may be one. If that fails, call :meth:`undo`.

        Args:
            services: those that may have changed; None for those that were removed.
            gateways: of all backends on this node.
        """
        self._before = self._contents()
        replaced = self._elements(services) if self.exists else None
        self._gateways = dict(gateways)
        self._table = self._table if self.exists else self._layout.table
        for frontend, slots in services.items():
            if slots is None:
                self._services.pop(frontend, None)
                continue
            self._services[frontend] = slots
            balanced = self._layout.balances and slots.targets
            if balanced and (name := _chain_name(frontend, slots)) not in self._table.chains:
                chains = {**self._table.chains, name: self._chain(frontend, slots)}
                self._table = replace(self._table, chains=chains)
        existed, self.exists = self.exists, bool(self._services)
        if self.exists:
            return Update(self._table, self._elements(services), replaced)
        # Connection tracking costs every packet time, so there is no table without services.
        empty = self._layout.table if self._layout.table.user_chain else None
        return None if existed is False else Update(empty, {}, None)

    def undo(self) -> None:
        """Take back the last :meth:`update`, which the kernel has rejected."""
        self._services, self._gateways, self._table, self.exists = self._before

    def _chain(self, frontend: Frontend, slots: Slots) -> Chain:
        """Return the chain that selects a slot."""
        suffix, size = _suffix(frontend), len(slots.targets)
        group = self._layout.groups[suffix]
        select = f"numgen random mod {size}"
        if slots.sticky:
            select = f"jhash {group.ip} saddr mod {size} seed {HASH_SEED}"
        mark = f"meta mark set {select}"
        return Chain(rules=(mark, f"dnat {group.ip} to {group.key} . meta mark map @slots{suffix}"))

    def _elements(self, frontends: Iterable[Frontend]) -> Elements:
        """Return the elements for the services with these frontends, and for all gateways."""
        found: dict[str, dict[str, str]] = {name: {} for name in self._table.sets}
        for frontend in frontends:
            slots = self._services.get(frontend)
            if slots is None:
                continue
            suffix = _suffix(frontend)
            found[f"known{suffix}"][f"{frontend}"] = ""
            if not self._layout.balances:
                if slots.targets:
                    found[f"published{suffix}"][f"{frontend}"] = f"{slots.targets[0]}"
                continue
            if slots.targets:
                chain = _chain_name(frontend, slots)
                found[f"vips{suffix}"][f"{frontend}"] = f"goto {chain}"
            targets = found[f"slots{suffix}"]
            for mark, target in enumerate(slots.targets):
                targets[f"{frontend} . {mark}"] = f"{target}"
        for target, gateway in self._gateways.items():
            found[f"self{gateway.version}"][f"{target} . {target}"] = f"{gateway}"
        return found


def _chain_name(frontend: Frontend, slots: Slots) -> str:
    return f"{'hash' if slots.sticky else 'pick'}{_suffix(frontend)}-{len(slots.targets)}"


def _suffix(frontend: Frontend) -> str:
    has_address = isinstance(frontend, PublishedPort) and frontend.address is not None
    return f"{frontend.version}at" if has_address else f"{frontend.version}"
