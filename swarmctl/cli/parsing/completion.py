"""Completes the names of nodes and networks in the shell."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import click

from swarm.errors import SwarmError
from swarmctl.cli.api import Api, path
from swarmctl.cli.printing.output import natural

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

Completer = Callable[[click.Context, click.Parameter, str], "list[CompletionItem]"]


def _completer(target: str, describe: Callable[[Any], tuple[str, str]]) -> Completer:
    """Return a shell completer for the objects listed at the API path ``target``.

    ``describe`` returns an object's name and description.
    """

    def complete(ctx: click.Context, _: click.Parameter, incomplete: str) -> list[CompletionItem]:
        from click.shell_completion import CompletionItem

        given: set[str] = set()
        for value in ctx.params.values():
            if isinstance(value, tuple):
                given.update(value)
        try:
            objects = Api(ctx.find_root().params.get("host")).get(target)
        except SwarmError:
            return []
        items = []
        for name, description in map(describe, objects):
            if name.startswith(incomplete) and name not in given:
                items.append(CompletionItem(name, help=description))
        return sorted(items, key=lambda item: natural(item.value))

    return complete


complete_nodes = _completer(
    "/nodes", lambda node: (node["Description"].get("Hostname", ""), node["Spec"]["Role"])
)
complete_networks = _completer(
    path("networks", filters={"scope": ["swarm"]}),
    lambda network: (network["Name"], network["Driver"]),
)
