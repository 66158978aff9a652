"""Groups of commands, and what their commands do with several names."""

from __future__ import annotations

import functools
import importlib
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, ParamSpec, TypeVar

import click

from swarm.cli.output import print_error
from swarm.errors import SwarmError

P = ParamSpec("P")
T = TypeVar("T")

UPDATE_ATTEMPTS: Final = 5

_ALIASES: Final = {"list": "ls", "remove": "rm"}


class Group(click.Group):
    """A group in which ``list`` stands for ``ls`` and ``remove`` for ``rm``.

    Args:
        lazy: names of further commands and where they are, such as ``swarm.cli.node:node``. They are imported only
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


def retry_if_changed(update: Callable[P, T]) -> Callable[P, T]:
    """Repeat a function that reads and then updates an object, if the object changed in between.

    Managers change objects too, for example their status.
    """

    @functools.wraps(update)
    def repeat(*args: P.args, **kwargs: P.kwargs) -> T:
        for _ in range(UPDATE_ATTEMPTS - 1):
            try:
                return update(*args, **kwargs)
            except SwarmError as error:
                if "update out of sequence" not in str(error):
                    raise
        return update(*args, **kwargs)

    return repeat
