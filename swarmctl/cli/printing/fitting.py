"""Lays out a table for a terminal. Import it only for one, because rich is slow to load."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Final

from rich.cells import cell_len
from rich.console import Console
from rich.table import Table
from rich.text import Text

from swarmctl.cli.printing.output import COLUMN_GAP, Row, printable

_READABLE_WIDTH: Final = 8
"""The width below which other columns no longer make room for names."""


def fit_table(
    rows: Sequence[Row],
    columns: Mapping[str, str],
    width: int,
    *,
    names: Collection[str],
    dispensable: Sequence[str] = (),
    gap: int = COLUMN_GAP,
) -> list[str]:
    """Return the lines of a table, in which wide cells continue on further lines.

    Args:
        rows: mappings of field names to values.
        columns: field names and headings.
        width: the terminal's width.
        names: the fields that people copy. They stay on one line if the others remain readable.
        dispensable: the fields that are omitted, in this order, before any cell is wrapped.
        gap: the number of spaces between columns.
    """
    cells = {key: [printable(str(row[key])) for row in rows] for key in columns}
    widths = {key: max(map(cell_len, [columns[key], *cells[key]])) for key in columns}

    def fits(sizes: Collection[int]) -> bool:
        return sum(sizes) + gap * (len(sizes) - 1) <= width

    for key in dispensable:
        if not fits(widths.values()):
            del widths[key]
    keeps_names = fits(
        [size if key in names else min(size, _READABLE_WIDTH) for key, size in widths.items()]
    )
    table = Table(box=None, padding=(0, gap, 0, 0), pad_edge=False)
    for key in widths:
        table.add_column(Text(columns[key]), overflow="fold", no_wrap=keeps_names and key in names)
    for texts in zip(*(cells[key] for key in widths), strict=True):
        table.add_row(*map(Text, texts))  # In a plain string, rich would interpret markup.
    console = Console()
    lines = console.render_lines(table, console.options.update_width(width), pad=False)
    return ["".join(segment.text for segment in line).rstrip() for line in lines]
