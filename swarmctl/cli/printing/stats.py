"""Prints the table of ``compose stats``, ``service stats`` and ``node stats``, once or live."""

from __future__ import annotations

import shutil
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from swarm.errors import SwarmError, UnavailableError
from swarmctl.cli.printing.output import ID_LENGTH, print_list, print_warning, printable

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
_MIN_NAME: Final = 8
_GAP: Final = "  "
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
        width, height = shutil.get_terminal_size()
        lines = fit_table(rows, width)
        if is_live:
            warning_lines = sum(len(f"Warning: {text}") // width + 1 for text in usage.problems)
            lines = crop(lines, height - warning_lines - 1)
        print("\n".join(lines))
    else:
        print_list(rows, COLUMNS if is_default else _HEADINGS, form=options.form)
    sys.stdout.flush()
    for problem in usage.problems:
        if is_live or problem not in warned:
            print_warning(problem)


def fit_table(rows: Sequence[Mapping[str, str]], width: int) -> list[str]:
    """Return the lines of the default table for a terminal.

    To fit ``width``, it loses spaces, then the dispensable columns, and then parts of long names.
    """
    cells = {
        key: [heading, *(printable(row[key]) for row in rows)] for key, heading in COLUMNS.items()
    }
    widths = {key: max(map(len, column)) for key, column in cells.items()}

    def is_too_wide() -> bool:
        return sum(widths.values()) + len(_GAP) * (len(widths) - 1) > width

    if is_too_wide():
        for key in cells.keys() - _NAMES:
            cells[key] = [text.replace(" / ", "/") for text in cells[key]]
            widths[key] = max(map(len, cells[key]))
    for key in _DISPENSABLE:
        if is_too_wide():
            del widths[key]
    while is_too_wide() and widths[longest := max(_NAMES, key=widths.__getitem__)] > _MIN_NAME:
        widths[longest] -= 1
    columns = [[_fit(text, size) for text in cells[key]] for key, size in widths.items()]
    return [_GAP.join(line).rstrip() for line in zip(*columns, strict=True)]


def _fit(text: str, width: int) -> str:
    """Pad a cell, or shorten it in the middle: the end of a name tells replicas and nodes apart."""
    if len(text) <= width:
        return text.ljust(width)
    end = width // 2
    return f"{text[: width - end - 1]}…{text[-end:]}"


def crop(lines: list[str], height: int) -> list[str]:
    """Limit a table to ``height`` lines, so that its headings stay on the screen."""
    kept = max(height - 1, 2)
    if len(lines) <= kept + 1:
        return lines
    return [*lines[:kept], f"… and {len(lines) - kept} more tasks; --no-stream lists all"]
