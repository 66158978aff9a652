"""Prints the table of ``compose stats``, ``service stats`` and ``node stats``, once or live."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from swarm.errors import SwarmError, UnavailableError
from swarmctl.cli.printing.output import ID_LENGTH, Row, print_list, print_warning

if TYPE_CHECKING:
    from swarm.client import Client
    from swarm.model import Task
    from swarmctl.stats import Usage

REFRESH_SECONDS: Final = 1.0

COLUMNS: Final = {
    "Replica": "NAME",
    "Node": "NODE",
    "CPUUsage": "CPU % / LIMIT",
    "MemUsage": "MEM USAGE / LIMIT",
    "MemPerc": "MEM %",
    "NetIO": "NET I/O",
    "BlockIO": "BLOCK I/O",
    "PIDs": "PIDS",
    "Restarts": "RESTARTS",
}
_HEADINGS: Final = COLUMNS | {"ID": "CONTAINER ID", "CPUPerc": "CPU %", "CPULimit": "CPU LIMIT"}

_DISPENSABLE: Final = ("MemPerc", "BlockIO", "PIDs")
"""The columns that a narrow terminal loses, in that order."""
_NAMES: Final = ("Replica", "Node")
_MIN_HEIGHT: Final = 3
_CLEAR: Final = "\x1b[H\x1b[J"


class Selected(NamedTuple):
    """The tasks that a command is about, and other values for their names, by task ID."""

    tasks: Sequence[Task]
    names: Mapping[str, Mapping[str, str]] = {}


class StatsOptions(NamedTuple):
    """The flags of the ``stats`` commands."""

    with_ended: bool = False
    form: str = "table"
    no_stream: bool = False
    no_trunc: bool = False


def print_stats(
    host: str | None, select: Callable[[Client], Selected], options: StatsOptions
) -> None:
    """Print what some tasks use, until the user interrupts. ``select`` runs for each table."""
    from swarm.client import connect  # slow to import
    from swarmctl.diagnose.nodes import Nodes
    from swarmctl.stats import SHORT_INTERVAL, Usage, collect

    def measure(interval: float) -> Usage:
        with connect(host) as client:
            tasks, names = select(client)
            nodes = Nodes(client)
            if nodes.limit:
                raise UnavailableError(f"this node cannot ask the others: {nodes.limit}")
            return collect(nodes, tasks, interval, names=names, with_ended=options.with_ended)

    usage = measure(SHORT_INTERVAL)
    _show(usage, options, warned=())
    while not options.no_stream:
        warned = usage.problems
        due = time.monotonic() + REFRESH_SECONDS
        try:
            usage = measure(REFRESH_SECONDS)
        except SwarmError as error:  # The table outlasts an election, or a restart of the daemon.
            usage = Usage(problems=[str(error)])
        time.sleep(max(due - time.monotonic(), 0))
        _show(usage, options, warned=warned)


def _show(usage: Usage, options: StatsOptions, *, warned: Sequence[str]) -> None:
    rows = usage.rows
    if not options.no_trunc:
        rows = [row | {key: row[key][:ID_LENGTH] for key in ("ID", "TaskID")} for row in rows]
    is_default = options.form in {"", "table"}
    is_live = sys.stdout.isatty() and not options.no_stream
    if is_live:
        print(_CLEAR, end="")
    if is_default and sys.stdout.isatty() and not options.no_trunc:
        import shutil  # slow to import

        width, height = shutil.get_terminal_size()
        warning_lines = sum(len(f"Warning: {text}") // width + 1 for text in usage.problems)
        print("\n".join(table_lines(rows, width, height - warning_lines - 1 if is_live else None)))
    else:
        print_list(rows, COLUMNS if is_default else _HEADINGS, form=options.form)
    sys.stdout.flush()
    for problem in usage.problems:
        if is_live or problem not in warned:
            print_warning(problem)


def table_lines(rows: Sequence[Row], width: int, height: int | None = None) -> list[str]:
    """Return the default table for a terminal. A ``height`` keeps its headings on the screen."""
    from swarmctl.cli.printing.fitting import fit_table  # slow to import

    if height is not None:
        height = max(height, _MIN_HEIGHT)
    shown = rows[:height]
    fit = partial(fit_table, width=width, names=_NAMES, dispensable=_DISPENSABLE, gap=2)
    lines = fit(shown, COLUMNS)
    if len(lines) > len(shown) + 1:
        tight = fit([_without_spaces(row) for row in shown], _without_spaces(COLUMNS))
        if len(tight) == len(shown) + 1:
            lines = tight
    if height is None or len(lines) <= height:
        return lines
    return [*lines[: height - 1], f"… {len(rows)} tasks in all; --no-stream lists them"]


def _without_spaces(row: Row) -> dict[str, str]:
    """Tighten pairs of figures, which often lets each task keep to one line of 80 columns."""
    return {key: row[key].replace(" / ", "/") for key in COLUMNS}
