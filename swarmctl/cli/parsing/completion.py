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

        given = {
            text for value in ctx.params.values() if isinstance(value, tuple) for text in value
        }
        try:
            found = Api(ctx.find_root().params.get("host")).get(target)
        except SwarmError:
            return []
        return [
            CompletionItem(name, help=description)
            for name, description in sorted(map(describe, found), key=lambda each: natural(each[0]))
            if name.startswith(incomplete) and name not in given
        ]

    return complete


complete_nodes = _completer(
    "/nodes", lambda each: (each["Description"].get("Hostname", ""), each["Spec"]["Role"])
)
complete_networks = _completer(
    path("networks", filters={"scope": ["swarm"]}),
    lambda each: (each["Name"], each["Driver"]),
)
