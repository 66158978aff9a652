"""Lays out long lists of commands and options under headings."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from fnmatch import fnmatchcase
from typing import Any

import click

Headings = Mapping[str, str]
"""Each heading's names or patterns such as ``dns*``, separated by spaces. The first match counts."""


def write_sections(
    formatter: click.HelpFormatter, rows: Iterable[tuple[str, tuple[str, str]]], headings: Headings
) -> None:
    """Write named rows, each a term with its description, in the order of the patterns."""
    remaining = dict(rows)
    for heading, patterns in headings.items():
        section = [
            remaining.pop(name)
            for pattern in patterns.split()
            for name in sorted(remaining)
            if fnmatchcase(name, pattern)
        ]
        if section:
            with formatter.section(heading):
                formatter.write_dl(section)


class SectionedCommand(click.Command):
    """A command whose help groups the options, by their long names without the dashes."""

    def __init__(self, *, headings: Headings, **settings: Any) -> None:
        super().__init__(**settings)
        self._headings = {**headings, "Other options": "*"}

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        rows = (
            (max(param.opts, key=len).lstrip("-"), record)
            for param in self.get_params(ctx)
            if (record := param.get_help_record(ctx))
        )
        write_sections(formatter, rows, self._headings)
