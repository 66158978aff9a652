"""Computes the nft commands for changed services. Pure.

A change of one service is a change of a few elements, however many services there are: all services with the
same number of slots share a chain.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, TypeAlias

from agent.balancer.backends import Frontend, PublishedPort, Slots, Target
from agent.balancer.nft_tables import Elements, create_commands, delete_commands, element_commands
from agent.balancer.rules import Layout
from swarm.ip import IPAddress

HASH_SEED: Final = 0x6F76
"""The same on all nodes, so that a client gets the same backend everywhere."""


_Contents: TypeAlias = tuple[
    dict[Frontend, Slots], Mapping[Target, IPAddress], dict[str, list[str]], bool | None
]


class ServiceTable:
    """Keeps track of what a table in the kernel contains."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._services: dict[Frontend, Slots] = {}
        self._gateways: Mapping[Target, IPAddress] = {}
        self._chains: dict[str, list[str]] = {}
        self.exists: bool | None = None
        """Whether the kernel has the table; None if that and its contents are not known."""
        self._before = self._contents()

    def _contents(self) -> _Contents:
        return dict(self._services), self._gateways, dict(self._chains), self.exists

    def forget(self) -> None:
        """Have the next :meth:`update`, with all services, create the table again."""
        self._services.clear()
        self.exists = None

    def update(
        self, services: Mapping[Frontend, Slots | None], gateways: Mapping[Target, IPAddress]
    ) -> str:
        """Return the commands for one transaction; empty if nothing has to change.

        If the transaction fails, call :meth:`undo`.

        Args:
            services: those that may have changed; None for those that were removed.
            gateways: of all backends on this node.
        """
        self._before = self._contents()
        before = self._elements(services)
        self._gateways = dict(gateways)
        for frontend, slots in services.items():
            if slots is None:
                self._services.pop(frontend, None)
            else:
                self._services[frontend] = slots
        if not self._services:
            # Connection tracking costs every packet time, so there is no table without services.
            commands = [] if self.exists is False else self._delete()
            self.exists = False
            return "\n".join(commands)
        commands = []
        if not self.exists:
            commands, before, services = self._create(), {}, self._services
            self._chains.clear()
            self.exists = True
        for frontend in services.keys() & self._services.keys():
            slots = self._services[frontend]
            chain = _chain_name(frontend, slots)
            if slots.targets and chain not in self._chains:
                self._chains[chain] = self._create_chain(chain, frontend, slots)
                commands += self._chains[chain]
        return "\n".join(commands + element_commands(before, self._elements(services)))

    def undo(self) -> None:
        """Take back the last :meth:`update`, which the kernel has rejected."""
        self._services, self._gateways, self._chains, self.exists = self._before

    def contents(self) -> tuple[list[str], Elements]:
        """Return the commands that create the table, and its elements."""
        commands = self._create()
        for chain in self._chains.values():
            commands += chain
        return commands, self._elements(self._services)

    def _create(self) -> list[str]:
        """Return the commands that create the table without services."""
        layout = self._layout
        commands = [f"add table {layout.table}", f"add chain {layout.table} user"]
        if not layout.shared:
            commands = delete_commands(layout.table)
        sets = dict(layout.sets)
        for suffix, group in layout.groups.items():
            sets[f"known{suffix}"] = group.key_type
            sets[f"vips{suffix}"] = f"{group.key_type} : verdict"
            sets[f"slots{suffix}"] = f"{group.key_type} . mark : {group.target_type}"
        return commands + create_commands(
            layout.table, chains=layout.chains, sets=sets, rules=layout.rules
        )

    def _delete(self) -> list[str]:
        return self._create() if self._layout.shared else delete_commands(self._layout.table)

    def _create_chain(self, name: str, frontend: Frontend, slots: Slots) -> list[str]:
        """Return the commands that create the chain that selects a slot."""
        suffix, size = _suffix(frontend), len(slots.targets)
        group = self._layout.groups[suffix]
        select = f"numgen random mod {size}"
        if slots.sticky:
            select = f"jhash {group.ip} saddr mod {size} seed {HASH_SEED}"
        rules = [
            f"{name} meta mark set {select} offset {self._layout.mark}",
            f"{name} dnat {group.ip} to {group.key} . meta mark map @slots{suffix}",
        ]
        return create_commands(self._layout.table, chains={name: ""}, sets={}, rules=rules)

    def _elements(self, frontends: Iterable[Frontend]) -> Elements:
        """Return the elements for the services with these frontends, and for all gateways."""
        table = self._layout.table
        names = [
            f"{name}{suffix}"
            for suffix in self._layout.groups
            for name in ("known", "vips", "slots")
        ]
        found: dict[str, dict[str, str]] = {
            f"{table} {name}": {} for name in [*names, *self._layout.sets]
        }
        for frontend in frontends:
            slots = self._services.get(frontend)
            if slots is None:
                continue
            suffix = _suffix(frontend)
            found[f"{table} known{suffix}"][f"{frontend}"] = ""
            if slots.targets:
                chain = _chain_name(frontend, slots)
                found[f"{table} vips{suffix}"][f"{frontend}"] = f"goto {chain}"
            targets = found[f"{table} slots{suffix}"]
            for mark, target in enumerate(slots.targets, self._layout.mark):
                targets[f"{frontend} . {mark}"] = f"{target}"
        for target, gateway in self._gateways.items():
            found[f"{table} self{gateway.version}"][f"{target} . {target}"] = f"{gateway}"
        return found


def _chain_name(frontend: Frontend, slots: Slots) -> str:
    return f"{'hash' if slots.sticky else 'pick'}{_suffix(frontend)}-{len(slots.targets)}"


def _suffix(frontend: Frontend) -> str:
    has_address = isinstance(frontend, PublishedPort) and frontend.address is not None
    return f"{frontend.version}at" if has_address else f"{frontend.version}"
