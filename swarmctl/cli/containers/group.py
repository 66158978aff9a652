"""The ``swarm process`` command group."""

from __future__ import annotations

from typing import Final

import click

from swarmctl.cli.parsing.groups import Group

_COMMANDS: Final = {
    "attach": "swarmctl.cli.networking.endpoint:attach",
    "detach": "swarmctl.cli.networking.endpoint:detach",
    "exec": "swarmctl.cli.containers.commands:exec_",
    "logs": "swarmctl.cli.containers.commands:logs",
    "ps": "swarmctl.cli.containers.commands:ps",
    "rm": "swarmctl.cli.containers.commands:rm",
    "run": "swarmctl.cli.containers.commands:run",
    "stop": "swarmctl.cli.containers.commands:stop",
}

_HEADINGS: Final = {
    "Commands": "run ps logs exec stop rm",
    "Commands for existing network namespaces": "attach detach",
}


@click.command(cls=Group, lazy=_COMMANDS, headings=_HEADINGS)
def process() -> None:
    """Run this host's programs in containers without an image.

    These containers need no container engine, and 'docker ps' does not list them. For containers
    with an image, use the docker command.
    """
