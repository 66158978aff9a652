"""Writes a man page for each command.

Usage: ``python deploy/packaging/manual.py DIRECTORY``. The help texts are the only source.
"""

from __future__ import annotations

import gzip
import inspect
import sys
from collections.abc import Iterator
from pathlib import Path

import click

from swarmctl.cli.tree import swarm


def commands(context: click.Context) -> Iterator[click.Context]:
    """Yield the contexts of a command and all commands below it."""
    yield context
    if isinstance(context.command, click.Group):
        for name in context.command.list_commands(context):
            command = context.command.get_command(context, name)
            if command is not None and not command.hidden:
                yield from commands(click.Context(command, info_name=name, parent=context))


def page(context: click.Context) -> str:
    """Return a command's man page."""
    command, name = context.command, context.command_path
    synopsis = " ".join(command.collect_usage_pieces(context))
    text = [
        f'.TH "{name.replace(" ", "-").upper()}" 1',
        ".SH NAME",
        f"{name.replace(' ', '-')} \\- {escape(command.get_short_help_str(200))}",
        ".SH SYNOPSIS",
        f".B {name}",
        escape(synopsis),
        ".SH DESCRIPTION",
    ]
    for paragraph in inspect.cleandoc(command.help or "").split("\n\n"):
        verbatim = paragraph.startswith("\b")
        body = escape(paragraph.removeprefix("\b\n"))
        text += [".PP", *([".nf", body, ".fi"] if verbatim else [" ".join(body.split())])]
    records = [each.get_help_record(context) for each in command.get_params(context)]
    if any(records):
        text.append(".SH OPTIONS")
    for record in filter(None, records):
        text += [".TP", f"\\fB{escape(record[0])}\\fP", escape(" ".join(record[1].split()))]
    if isinstance(command, click.Group):
        text.append(".SH COMMANDS")
        for below in commands(context):
            if below.parent is context:
                text += [
                    ".TP",
                    f"\\fB{below.info_name}\\fP",
                    escape(below.command.get_short_help_str(200)),
                ]
    if command.epilog:
        text += [".SH NOTES", escape(command.epilog)]
    return "\n".join(text) + "\n"


def escape(text: str) -> str:
    """Escape what troff would interpret."""
    text = text.replace("\\", "\\e").replace("-", "\\-")
    return "\n".join(f"\\&{line}" if line[:1] in {".", "'"} else line for line in text.splitlines())


def main() -> None:
    """Write all pages, compressed."""
    directory = Path(sys.argv[1])
    for context in commands(click.Context(swarm, info_name="swarm", **swarm.context_settings)):
        name = context.command_path.replace(" ", "-")
        (directory / f"{name}.1.gz").write_bytes(gzip.compress(page(context).encode(), mtime=0))


if __name__ == "__main__":
    main()
