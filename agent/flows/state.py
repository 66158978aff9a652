"""What the recorder keeps across restarts, and its file.

Flows and cursors are saved together. After a crash both are equally old, so the next reading makes up the difference.
"""

from __future__ import annotations

import json
import time
from base64 import b64decode, b64encode
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import structlog

from agent.flows.cursor import Count, Cursor, Element
from agent.flows.ledger import Ledger
from swarm.api import codec
from swarm.api.overswarm.v1 import diagnostics_pb2  # noqa: F401  # registers the messages for codec
from swarm.errors import SwarmError
from swarm.facts import Facts
from swarm.files import read_json, replace_file

FILE: Final = "flows.json"

log = structlog.get_logger(component="flows")


@dataclass(slots=True)
class Table:
    """The cursors of a table in the kernel, by verdict; ``marker`` identifies the table."""

    marker: str = ""
    cursors: dict[str, Cursor] = field(default_factory=dict)


@dataclass(slots=True)
class State:
    """The flows, and by network id its name and its table. The empty id stands for outbound connections.

    Attributes:
        damaged: when an earlier state was found damaged, in nanoseconds since the epoch; 0 if never.
    """

    ledger: Ledger = field(default_factory=Ledger)
    names: dict[str, str] = field(default_factory=dict)
    tables: dict[str, Table] = field(default_factory=dict)
    damaged: int = 0


def save(state: State, directory: Path) -> None:
    """Replace the file. Raises HostError."""
    content = {
        "flows": b64encode(codec.dumps(Facts(flows=tuple(state.ledger)))).decode(),
        "losses": state.ledger.losses,
        "names": state.names,
        "damaged": state.damaged,
        "tables": {
            network_id: {
                "marker": table.marker,
                "cursors": {
                    verdict: [each.total, each.accounted, each.checked, list(each.counts.items())]
                    for verdict, each in table.cursors.items()
                },
            }
            for network_id, table in state.tables.items()
        },
    }
    replace_file(directory / FILE, json.dumps(content, separators=(",", ":")).encode())


def load(directory: Path) -> State:
    """Return the saved state; an empty one if the file is missing or damaged."""
    state = State()
    try:
        content = read_json(directory / FILE)
        if content is None:
            return state
        for flow in codec.loads(Facts, b64decode(content["flows"], validate=True)).flows:
            state.ledger.add(flow)
        for network_id, (connections, last) in content["losses"].items():
            state.ledger.lose(network_id, int(connections), int(last))
        state.damaged = int(content["damaged"])
        state.names = {network_id: str(name) for network_id, name in content["names"].items()}
        for network_id, saved in content["tables"].items():
            table = state.tables[network_id] = Table(str(saved["marker"]))
            for verdict, (total, accounted, checked, counts) in saved["cursors"].items():
                elements = {
                    Element(*element): Count(int(connections), float(last), float(expiry))
                    for element, (connections, last, expiry) in counts
                }
                table.cursors[verdict] = Cursor(
                    int(total), int(accounted), float(checked), elements
                )
    except (SwarmError, AttributeError, KeyError, TypeError, ValueError) as error:
        log.warning("state.flows.damaged", detail=str(error))
        return State(damaged=time.time_ns())
    return state
