"""Lays out long lists of commands and options under headings."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from fnmatch import fnmatchcase
from typing import Any

import click

Headings = Mapping[str, str]
"""Maps each help heading to space-separated names or patterns, such as ``dns*``.

An entry appears under the first heading that matches it.
"""


def write_sections(
    formatter: click.HelpFormatter, rows: Iterable[tuple[str, tuple[str, str]]], headings: Headings
) -> None:
    """Write help entries under their headings. Each row is (name, (term, description))."""
    remaining = dict(rows)
    for heading, patterns in headings.items():
        section = []
        for pattern in patterns.split():
            matching = [name for name in sorted(remaining) if fnmatchcase(name, pattern)]
            section += [remaining.pop(name) for name in matching]
        if section:
            with formatter.section(heading):
                formatter.write_dl(section)


class SectionedCommand(click.Command):
    """A command whose help groups the options under headings, matched by their long names."""

    def __init__(self, *, headings: Headings, **settings: Any) -> None:
        super().__init__(**settings)
        self._headings = {**headings, "Other options": "*"}

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        rows = []
        for param in self.get_params(ctx):
            record = param.get_help_record(ctx)
            if record and isinstance(param, click.Option):
                long_name = max(param.opts, key=len).lstrip("-")
                rows.append((long_name, record))
        write_sections(formatter, rows, self._headings)
