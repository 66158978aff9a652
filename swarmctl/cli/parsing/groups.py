"""Command groups, and helpers for commands that take several names."""

from __future__ import annotations

import importlib
import sys
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

import click

from swarm.errors import SwarmError
from swarmctl.cli.parsing.help import Headings, write_sections
from swarmctl.cli.parsing.options import BOOLEANS, GIVEN_OPTIONS, TURNED_OFF
from swarmctl.cli.printing.output import print_error

_ALIASES: Final = {"list": "ls", "remove": "rm"}


class Group(click.Group):
    """A command group with lazy loading and Docker's conventions.

    ``list`` and ``remove`` are aliases of ``ls`` and ``rm``, and flags accept ``=true`` and
    ``=false``.

    Args:
        lazy: maps command names to import paths, such as ``swarmctl.cli.admin.node:node``. These
            commands are imported on first use, to keep start-up fast.
        headings: the sections in which the help lists the commands.
        settings: as :class:`click.Group`.
    """

    def __init__(
        self,
        *,
        lazy: Mapping[str, str] | None = None,
        headings: Headings | None = None,
        **settings: Any,
    ) -> None:
        super().__init__(**settings)
        self._lazy = lazy or {}
        self._headings = {**headings, "Other commands": "*"} if headings else {"Commands": "*"}

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands with their whole summaries, which click would cut short."""
        rows = []
        for name in self.list_commands(ctx):
            if command := self.get_command(ctx, name):
                summary = command.get_short_help_str(sys.maxsize)
                rows.append((name, (name, summary)))
        write_sections(formatter, rows, self._headings)

    def list_commands(self, ctx: click.Context) -> list[str]:
        return sorted({*super().list_commands(ctx), *self._lazy})

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        name = _ALIASES.get(cmd_name, cmd_name)
        if name not in self._lazy:
            return super().get_command(ctx, name)
        module, _, attribute = self._lazy[name].partition(":")
        command: click.Command = getattr(importlib.import_module(module), attribute)
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name, command, rest = super().resolve_command(ctx, args)
        if command is not None:
            rest = _without_flag_values(ctx, command, rest)
        return name, command, rest


def _without_flag_values(ctx: click.Context, command: click.Command, words: list[str]) -> list[str]:
    """Rewrite ``--flag=true`` as ``--flag``, and drop ``--flag=false``.

    Docker accepts both forms, but click does not. This also records :data:`TURNED_OFF` and
    :data:`GIVEN_OPTIONS` in the context.
    """
    options: dict[str, click.Option] = {}
    for param in command.params:
        if isinstance(param, click.Option):
            options |= dict.fromkeys(param.opts, param)
    interspersed = command.context_settings.get(
        "allow_interspersed_args", command.allow_interspersed_args
    )
    flags = {name: param for name, param in options.items() if param.is_flag}
    turned_off = ctx.meta.setdefault(TURNED_OFF, set())
    kept: list[list[str]] = []  # an argument, or an option with its value
    remaining = deque(words)
    while remaining and remaining[0] != "--" and (interspersed or remaining[0].startswith("-")):
        word = remaining.popleft()
        name, equals, value = word.partition("=")
        if name in flags:
            if equals and value.lower() not in BOOLEANS:
                raise click.BadParameter(f"{value!r} is not true or false", param_hint=name)
            if not equals or BOOLEANS[value.lower()]:  # the last value wins
                turned_off.discard(flags[name])
                kept.append([name])
            else:
                turned_off.add(flags[name])
        elif word[:2] in flags and word[2].isalnum():  # as in -it
            remaining.extendleft((f"-{word[2:]}", word[:2]))
        elif word in options and remaining:
            kept.append([word, remaining.popleft()])
        else:
            kept.append([word])
    rewritten = []
    given = [f"{param.opts[-1]}=false" for param in command.params if param in turned_off]
    for part in kept:
        if flags.get(part[0]) not in turned_off:
            rewritten += part
            if part[0].startswith("-"):
                given += part
    ctx.meta[GIVEN_OPTIONS] = given
    return [*rewritten, *remaining]


def for_each(names: Iterable[str], action: Callable[[str], str | None]) -> int:
    """Apply an action to each name and print its result, or the name if it returns None.

    Returns:
        The exit status: 1 if an action failed. The other names are still processed.
    """
    status = 0
    for name in names:
        try:
            line = action(name)
        except SwarmError as error:
            print_error(str(error))
            status = 1
        else:
            if line != "":
                click.echo(name if line is None else line)
    return status
