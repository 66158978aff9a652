"""The ``swarm compose`` group, and the options and arguments that select a project's services."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

import click

from swarm.errors import InvalidArgumentError
from swarmctl.cli.api import Api, path
from swarmctl.cli.compose.alternatives import instead_of_command
from swarmctl.cli.compose.project import project_services
from swarmctl.cli.deploy.selection import Selection
from swarmctl.cli.parsing.completion import completer, host_of
from swarmctl.cli.parsing.groups import Group
from swarmctl.cli.parsing.options import option, repeatable
from swarmctl.cli.stacks import by_project

_COMMANDS: Final = {
    "down": "swarmctl.cli.compose.down:down",
    "exec": "swarmctl.cli.compose.execution:exec_",
    "logs": "swarmctl.cli.compose.logs:logs",
    "ls": "swarmctl.cli.compose.listing:ls",
    "ps": "swarmctl.cli.compose.listing:ps",
    "releases": "swarmctl.cli.compose.releases:releases",
    "restart": "swarmctl.cli.compose.lifecycle:restart",
    "rollback": "swarmctl.cli.compose.releases:rollback",
    "run": "swarmctl.cli.compose.execution:run",
    "start": "swarmctl.cli.compose.lifecycle:start",
    "stats": "swarmctl.cli.compose.stats:stats",
    "stop": "swarmctl.cli.compose.lifecycle:stop",
    "up": "swarmctl.cli.compose.up:up",
}


def selection_of(ctx: click.Context, name: str = "") -> Selection:
    """Return the group's options for one of its commands. ``name`` is the command's own ``-p``."""
    given = ctx.parent.params if ctx.parent else {}
    return Selection(
        files=given["files"] or (),
        project_name=name or given["project_name"],
        project_directory=given["project_directory"],
        profiles=given["profiles"] or (),
        env_files=given["env_files"] or (),
    )


def selected_project(ctx: click.Context, name: str = "", *, changes: bool = False) -> str:
    """Return the name of the project that a command is about. ``name`` is its own ``-p``.

    A command that ``changes`` something takes the name from Compose, even in the plainest case.
    """
    selection = selection_of(ctx, name)
    if known := selection.given_name() if changes else selection.plain_name():
        return known
    if ctx.resilient_parsing and "-" in selection.files:
        raise InvalidArgumentError("the shell's completion must not read the standard input")
    from swarmctl.cli.compose.selected import SelectedProject  # slow to import

    return SelectedProject(selection, host_of(ctx)).name


@completer
def complete_projects(ctx: click.Context) -> Iterable[tuple[str, str]]:
    return [(project, "") for project in by_project(Api(host_of(ctx)).get(path("services")))]


@completer
def complete_services(ctx: click.Context) -> Iterable[tuple[str, str]]:
    project = selected_project(ctx, ctx.params.get("project_name", ""))
    return [(key, "") for key in project_services(Api(host_of(ctx)), project)]


@completer
def complete_releases(ctx: click.Context) -> Iterable[tuple[str, str]]:
    from swarm.client import connect  # loads gRPC
    from swarmctl.cli.deploy.release import list_releases

    project = selected_project(ctx, ctx.params.get("project_name", ""))
    with connect(host_of(ctx)) as client:
        return [(str(item.number), item.commit) for item in list_releases(client, project)]


project_option = option(
    "-p, --project-name",
    "Name of the project and its stack",
    metavar="NAME",
    shell_complete=complete_projects,
)
service_argument = click.argument("service", shell_complete=complete_services)
services_argument = click.argument(
    "services", metavar="[SERVICE...]", nargs=-1, shell_complete=complete_services
)


class _Compose(Group):
    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if (advice := instead_of_command(args[0])) and not ctx.resilient_parsing:
            raise InvalidArgumentError(f"there is no 'swarm compose {args[0]}': {advice}")
        return super().resolve_command(ctx, args)


@click.command(cls=_Compose, lazy=_COMMANDS)
@repeatable("-f, --file, files", 'Compose file ("-" for stdin)', "FILE")
@project_option
@option("--project-directory", "Directory that relative paths start from", metavar="DIRECTORY")
@repeatable("--profile, profiles", "Also select the services of this profile", "NAME")
@repeatable("--env-file, env_files", "Read variables from this file instead of .env", "FILE")
@option(
    "--ansi",
    "When to colour the prefixes of logs",
    type=click.Choice(["never", "always", "auto"]),
    default="auto",
    envvar="COMPOSE_ANSI",
)
def compose(**_: Any) -> None:
    """Work with a project on all nodes, in the words of Docker Compose.

    Run these commands on a manager, or with SWARM_HOST=ssh://USER@MANAGER. They find the project as
    Compose does: by the Compose file in this directory or above, -f, COMPOSE_PROJECT_NAME or -p.
    The last two need no file.
    """
