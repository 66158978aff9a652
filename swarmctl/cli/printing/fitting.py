"""Shortens the cells of a table, so that each row fits on one line of the terminal."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Mapping, Sequence

from swarmctl.cli.printing.output import COLUMN_GAP, Row


def fit_terminal(rows: Sequence[Row], columns: Mapping[str, str]) -> Sequence[Row]:
    """Return rows whose widest columns are cut to fit, or all of the text if it goes to a file."""
    if not sys.stdout.isatty():
        return rows
    widths = {
        name: max([len(heading), *(len(str(row[name])) for row in rows)])
        for name, heading in columns.items()
    }
    room = shutil.get_terminal_size().columns - COLUMN_GAP * (len(columns) - 1)
    for _ in range(sum(widths.values()) - room):
        if shrinkable := [name for name in columns if widths[name] > len(columns[name])]:
            widths[max(shrinkable, key=widths.__getitem__)] -= 1
    return [{name: _cut(str(row[name]), width) for name, width in widths.items()} for row in rows]


def _cut(text: str, width: int) -> str:
    return text if len(text) <= width else f"{text[: width - 1]}…"
