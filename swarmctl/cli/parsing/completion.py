"""Completes the names of objects in the shell."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

import click

from swarm.errors import SwarmError
from swarmctl.cli.api import Api, path
from swarmctl.text import natural

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

Completer = Callable[[click.Context, click.Parameter, str], "list[CompletionItem]"]


def host_of(ctx: click.Context) -> str | None:
    """Return the value of ``--host``. During completion, the context has no ``obj``."""
    host: str | None = ctx.find_root().params.get("host")
    return host


def completer(candidates: Callable[[click.Context], Iterable[tuple[str, str]]]) -> Completer:
    """Return a shell completer for a function that lists names with their descriptions."""

    def complete(ctx: click.Context, _: click.Parameter, incomplete: str) -> list[CompletionItem]:
        from click.shell_completion import CompletionItem

        given: set[str] = set()
        for value in ctx.params.values():
            if isinstance(value, tuple):
                given.update(value)
        items = []
        with contextlib.suppress(SwarmError):
            for name, description in candidates(ctx):
                if name.startswith(incomplete) and name not in given:
                    items.append(CompletionItem(name, help=description))
        return sorted(items, key=lambda item: natural(item.value))

    return complete


def _completer(target: str, describe: Callable[[Any], tuple[str, str]]) -> Completer:
    """Return a shell completer for the objects listed at the API path ``target``.

    ``describe`` returns an object's name and description.
    """
    return completer(lambda ctx: map(describe, Api(host_of(ctx)).get(target)))


complete_nodes = _completer(
    "/nodes", lambda node: (node["Description"].get("Hostname", ""), node["Spec"]["Role"])
)
complete_networks = _completer(
    path("networks", filters={"scope": ["swarm"]}),
    lambda network: (network["Name"], network["Driver"]),
)
