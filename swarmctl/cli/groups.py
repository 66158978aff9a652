"""Command groups, and helpers for commands that take several names."""

from __future__ import annotations

import importlib
import re
from collections.abc import Callable, Iterable, Mapping
from itertools import islice
from typing import Any, Final

import click

from swarm.errors import SwarmError
from swarmctl.cli.options import BOOLEANS, TURNED_OFF
from swarmctl.cli.output import print_error

_ALIASES: Final = {"list": "ls", "remove": "rm"}


class Group(click.Group):
    """A group in which ``list`` stands for ``ls`` and ``remove`` for ``rm``, and flags accept ``=true`` and ``=false``.

    Args:
        lazy: names of additional commands and where they are, such as ``swarmctl.cli.node:node``. They are imported
            only when they are used, so that the others start fast.
        settings: as :class:`click.Group`.
    """

    def __init__(self, *, lazy: Mapping[str, str] | None = None, **settings: Any) -> None:
        super().__init__(**settings)
        self._lazy = lazy or {}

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
        return name, command, rest if command is None else _without_flag_values(ctx, command, rest)


def _without_flag_values(ctx: click.Context, command: click.Command, words: list[str]) -> list[str]:
    """Rewrite ``--flag=true`` as ``--flag``, and drop ``--flag=false``: Docker accepts both, but click does not."""
    options = {
        name: param
        for param in command.params
        if isinstance(param, click.Option)
        for name in param.opts
    }
    interspersed = command.context_settings.get(
        "allow_interspersed_args", command.allow_interspersed_args
    )

    def takes_value(name: str) -> bool:
        return name in options and not options[name].is_flag

    result: list[str] = []
    remaining = iter(words)
    for word in remaining:
        name, equals, value = word.partition("=")
        if word == "--" or not (interspersed or word.startswith("-")):
            return [*result, word, *remaining]
        if equals and name in options and options[name].is_flag:
            if value.lower() not in BOOLEANS:
                raise click.BadParameter(f"{value!r} is not true or false", param_hint=name)
            if BOOLEANS[value.lower()]:
                result.append(name)
            else:
                ctx.meta.setdefault(TURNED_OFF, []).append(options[name])
            continue
        result.append(word)
        short = [f"-{letter}" for letter in word[1:]] if re.fullmatch(r"-\w+", word) else [word]
        if takes_value(short[-1]) and not any(map(takes_value, short[:-1])):
            result += islice(remaining, 1)
    return result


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
