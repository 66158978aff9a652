"""Saves and loads the flow recorder's state across restarts.

Flows and cursors are saved together. After a crash both are equally old, so the next reading makes
up the difference.
"""

from __future__ import annotations

import time
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

import structlog

from agent.flows.cursor import Count, Cursor, Element
from agent.flows.ledger import Ledger, Loss
from agent.lifecycle.side_jobs import SIDE_JOBS, SideJob
from swarm.api import codec
from swarm.api.overswarm.v1 import diagnostics_pb2  # noqa: F401  # registers the messages for codec
from swarm.errors import SwarmError
from swarm.reports.facts import Facts
from swarm.util import files
from swarm.util.disk import DiskQueue, on_disk

FILE: Final = "flows.json"

log = structlog.get_logger(component="flows")


@dataclass(slots=True)
class TableCursors:
    """The last counter readings of one nftables table, by verdict.

    ``marker`` identifies the table, and changes when the table is recreated.
    """

    marker: str = ""
    cursors: dict[str, Cursor] = field(default_factory=dict)


@dataclass(slots=True)
class State:
    """The flow recorder's persistent state: flows, network names and last counter readings.

    Names and readings are keyed by network ID.

    The empty id stands for outbound connections.

    Attributes:
        damaged: when an earlier state was found damaged, in nanoseconds since the epoch; 0 if
            never.
    """

    ledger: Ledger = field(default_factory=Ledger)
    names: dict[str, str] = field(default_factory=dict)
    tables: dict[str, TableCursors] = field(default_factory=dict)
    damaged: int = 0


@dataclass(frozen=True, slots=True)
class _SavedTable:
    marker: str
    cursors: dict[str, tuple[int, int, float, tuple[tuple[Element, Count], ...]]]


@dataclass(frozen=True, slots=True)
class _Saved:
    flows: bytes
    losses: dict[str, Loss]
    names: dict[str, str]
    damaged: int
    tables: dict[str, _SavedTable]


class FlowsFile:
    """Loads and saves the recorder's state in ``directory``, and writes it through ``disk``."""

    def __init__(self, directory: Path, disk: DiskQueue) -> None:
        self._path = directory / FILE
        self._disk = disk
        self.has_failed = False
        """Whether the last write has failed."""

    async def load(self) -> State:
        """Return the saved state, or an empty one if the file is missing or damaged."""
        try:
            return await on_disk(_load, self._path)
        except Exception as error:  # noqa: BLE001  # The networks must start in any case.
            SIDE_JOBS.record(SideJob.FLOWS, error)
            return State(damaged=time.time_ns())

    def save(self, state: State) -> None:
        """Replace the file in the background."""
        self._disk.save("flows", partial(self._write, _snapshot(state)))

    def _write(self, content: _Saved) -> None:
        self.has_failed = True
        files.write_json(self._path, content, indent=None)
        self.has_failed = False


def _snapshot(state: State) -> _Saved:
    flows = codec.dumps(Facts(flows=tuple(state.ledger)))
    tables = {}
    for network_id, table in state.tables.items():
        saved = tables[network_id] = _SavedTable(table.marker, {})
        for verdict, cursor in table.cursors.items():
            counts = tuple(cursor.counts.items())
            saved.cursors[verdict] = cursor.total, cursor.accounted, cursor.checked, counts
    return _Saved(flows, dict(state.ledger.losses), dict(state.names), state.damaged, tables)


def _load(path: Path) -> State:
    try:
        saved = files.load(_Saved, path)
        if saved is None:
            return State()
        state = State(names=saved.names, damaged=saved.damaged)
        for flow in codec.loads(Facts, saved.flows).flows:
            state.ledger.add(flow)
    except SwarmError as error:
        log.warning("state.flows.damaged", detail=str(error))
        return State(damaged=time.time_ns())
    for network_id, loss in saved.losses.items():
        state.ledger.lose(network_id, *loss)
    for network_id, table in saved.tables.items():
        cursors = {}
        for verdict, (total, accounted, checked, counts) in table.cursors.items():
            cursors[verdict] = Cursor(total, accounted, checked, dict(counts))
        state.tables[network_id] = TableCursors(table.marker, cursors)
    return state
