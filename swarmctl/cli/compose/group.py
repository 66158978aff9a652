"""The ``swarm compose`` group, and the options that select its project."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Final

import click

from swarmctl.cli.api import Api
from swarmctl.cli.deploy.selection import Selection
from swarmctl.cli.parsing.groups import Group
from swarmctl.cli.parsing.options import option, repeatable

_COMMANDS: Final = {
    "releases": "swarmctl.cli.compose.releases:releases",
    "rollback": "swarmctl.cli.compose.releases:rollback",
}

_SELECTION: Final = "swarm.selection"
"""Key in click's ``Context.meta``: the group's :class:`Selection`."""

project_option = option("-p, --project-name", "Name of the project and its stack", metavar="NAME")


@click.command(cls=Group, lazy=_COMMANDS)
@repeatable("-f, --file, files", 'Compose file ("-" for stdin)', "FILE")
@project_option
@option("--project-directory", "Directory that relative paths start from", metavar="DIRECTORY")
@repeatable("--profile, profiles", "Also select the services of this profile", "NAME")
@repeatable("--env-file, env_files", "Read variables from this file instead of .env", "FILE")
@click.pass_context
def compose(ctx: click.Context, /, **selection: Any) -> None:
    """Work with a deployed project.

    Run these commands on a manager. They find the project as Compose does: by the Compose file in
    this directory or above, -f, COMPOSE_PROJECT_NAME or -p. The last two need no file.
    """
    ctx.meta[_SELECTION] = Selection(**selection)


def selected_project(ctx: click.Context, name: str = "") -> str:
    """Return the name of the project that a command is about. ``name`` is its own ``-p``."""
    selection: Selection = ctx.meta[_SELECTION]
    if name:
        selection = replace(selection, project_name=name)
    if plain := selection.plain_name():
        return plain
    from swarmctl.cli.deploy.compose import Compose  # slow to import

    return Compose(selection, Api(ctx.obj).address).name()
