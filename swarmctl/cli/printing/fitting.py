"""Wraps the cells of a table, so that it fits the width of the terminal."""

from __future__ import annotations

import shutil
import sys
import textwrap
from collections.abc import Mapping, Sequence
from itertools import zip_longest

from swarmctl.cli.printing.output import COLUMN_GAP, Row, printable


def fit_terminal(rows: Sequence[Row], columns: Mapping[str, str]) -> Sequence[Row]:
    """Return rows whose widest cells continue in further rows, unless the output is redirected."""
    if not sys.stdout.isatty():
        return rows
    texts = [{name: printable(str(row[name])) for name in columns} for row in rows]
    widths = {
        name: max([len(heading), *(len(row[name]) for row in texts)])
        for name, heading in columns.items()
    }
    room = shutil.get_terminal_size().columns - COLUMN_GAP * (len(columns) - 1)
    for _ in range(sum(widths.values()) - room):
        if shrinkable := [name for name in columns if widths[name] > len(columns[name])]:
            widths[max(shrinkable, key=widths.__getitem__)] -= 1
    fitted = []
    for row in texts:
        cells = [textwrap.wrap(row[name], width) for name, width in widths.items()]
        for line in zip_longest(*cells, fillvalue=""):
            fitted.append(dict(zip(columns, line, strict=True)))
    return fitted
