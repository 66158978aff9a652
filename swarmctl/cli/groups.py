"""Groups of commands, and what their commands do with several names."""

from __future__ import annotations

import importlib
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

import click

from swarm.errors import SwarmError
from swarmctl.cli.output import print_error

_ALIASES: Final = {"list": "ls", "remove": "rm"}


class Group(click.Group):
    """A group in which ``list`` stands for ``ls`` and ``remove`` for ``rm``.

    Args:
        lazy: names of further commands and where they are, such as ``swarmctl.cli.node:node``. They are imported only
            when they are used, so that the others start fast.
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
