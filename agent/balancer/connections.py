"""Applies the verdicts of :mod:`agent.balancer.established` to the kernel."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import Final

import structlog

from agent.balancer import challenges, reset_rules, stale_connections
from agent.balancer.backends import Backend, BackendTable, Target, address_of
from agent.balancer.established import Absence, Routes, Verdict, judge
from agent.balancer.usage import Usage
from agent.dataplane import Dataplane
from agent.linux.conntrack import TcpTuple
from agent.nft import Elements, Table
from agent.nft.writer import TableWriter
from agent.places import RouterOrHost

CHALLENGE_DELAYS: Final = (0.0, 1.0, 4.0)
"""Seconds after which a client is challenged. Packets get lost, and clients limit their answers."""

log = structlog.get_logger(component="balancer")


class Connections:
    """Keeps or resets the established connections of one load-balancing table.

    Args:
        dataplane: runs the changes.
        place: the namespace of the table.
        table: its layout, or None if it does not record which backends it has used.
        reset_table: the name for the table of :mod:`agent.balancer.reset_rules`, or None for none.
        patience: seconds for which an absent backend keeps its connections.
    """

    def __init__(
        self,
        dataplane: Dataplane,
        place: RouterOrHost,
        *,
        table: Table | None,
        reset_table: str | None,
        patience: float,
    ) -> None:
        self._dataplane = dataplane
        self._place = place
        self._usage = Usage(dataplane, place, table)
        self._reset_table = reset_table
        self._patience = patience
        self._verdict = Verdict()
        self._elements: Elements | None = {}  # None if unknown
        self._challenges: list[tuple[float, Collection[TcpTuple]]] = []

    @property
    def is_waiting(self) -> bool:
        """Whether connections are kept for an absent backend."""
        return bool(self._verdict.absent)

    def next_due(self) -> float | None:
        """Return the time at which :meth:`update` has work even if nothing changes."""
        deadlines = [wait.deadline for wait in self._verdict.absent.values()]
        return min(deadlines + [due for due, _ in self._challenges], default=None)

    async def adopt(self, backends: BackendTable, now: float, *, of_ports: bool) -> None:
        """Treat the unknown targets of an earlier agent's connections as absent."""
        self._elements = None
        found = await self._dataplane.run_in(
            self._place, lambda _: stale_connections.translations(of_ports=of_ports)
        )
        absent = dict(self._verdict.absent)
        for frontend, target in found:
            if not backends.uses(target) and target not in backends.removed:
                absent.setdefault(target, Absence(now + self._patience, needs_route=False))
                backends.linger(frontend, now)
        doubted = {*self._verdict.doubted, *absent}
        self._verdict = replace(self._verdict, absent=absent, doubted=doubted)

    def lose_history(self, backends: BackendTable) -> None:
        """Count all known targets as used, because the table may have missed connections."""
        backends.lose_history(self._verdict.absent)

    async def move(self, avoided: Collection[Backend], backends: BackendTable) -> None:
        """Rebalance the connections that lead to unreachable backends."""
        used = await self._used({backend.target for backend in avoided}, backends)
        stranded = [backend for backend in avoided if backend.target in used]
        count = 0
        if stranded:
            count = await self._dataplane.run_in(
                self._place, lambda _: stale_connections.delete_stranded(stranded)
            )
        counts = {"backends": len(avoided), "connections": count}
        log.info("backends.avoided", network=str(self._place), **counts)

    async def update(self, backends: BackendTable, routes: Routes | None, now: float) -> None:
        """Act on the backends' current state. Call this after writing their changes."""
        await self._apply(backends, routes, now)
        due = [clients for time, clients in self._challenges if time <= now]
        self._challenges = [item for item in self._challenges if item[0] > now]
        if clients := set[TcpTuple]().union(*due):
            await self._dataplane.run_in(self._place, lambda _: challenges.send(clients))

    async def _apply(self, backends: BackendTable, routes: Routes | None, now: float) -> None:
        run = self._dataplane.run_in
        verdict = judge(self._verdict, backends, routes, now, self._patience)
        removed = set(backends.removed)
        absent = removed & verdict.absent.keys()
        used = await self._used({*absent, *verdict.ended, *verdict.returned}, backends)
        if waited_for := used & absent:
            await run(self._place, lambda _: stale_connections.delete_unestablished(waited_for))
        if absent:
            log.info("backends.absent", network=str(self._place), backends=len(absent))
        if ended := used.intersection(verdict.ended):
            clients = await run(self._place, lambda _: stale_connections.delete_to(ended))
            self._challenge(clients, now)
            counts = {"backends": len(ended), "connections": len(clients)}
            log.info("backends.removed", network=str(self._place), **counts)
        if returned := used.intersection(verdict.returned):
            clients = await run(self._place, lambda _: stale_connections.clients(returned))
            self._challenge(clients, now)
        self._verdict = verdict
        if not backends.changed:  # Otherwise the kernel's rules may still lead to these targets.
            backends.removed -= removed
            await self._release(verdict.ended, backends)
        await self._write(reset_rules.elements(verdict.watched, verdict.lost))

    async def _used(self, targets: Collection[Target], backends: BackendTable) -> set[Target]:
        return await self._usage.select(targets, backends, self._verdict.absent)

    async def _release(self, ended: Collection[Target], backends: BackendTable) -> None:
        """Count the addresses of ended targets as unused, unless another port still needs them."""
        if not ended:
            return
        unused = {ip for ip in map(address_of, ended) if ip not in backends.addresses}
        unused.difference_update(map(address_of, (*self._verdict.absent, *backends.removed)))
        await self._usage.release(unused, backends)

    def _challenge(self, clients: Collection[TcpTuple], now: float) -> None:
        if clients:
            self._challenges += [(now + delay, clients) for delay in CHALLENGE_DELAYS]

    async def _write(self, elements: Elements) -> None:
        name = self._reset_table
        if name is None or elements == self._elements:
            return
        self._elements = None
        if elements:
            table = reset_rules.table(name)
            await self._dataplane.tables(TableWriter.put, self._place, table, elements)
        else:
            await self._dataplane.tables(TableWriter.remove, self._place, name)
        self._elements = elements
