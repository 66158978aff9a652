"""``swarm compose down``."""

from __future__ import annotations

import sys

import click

from swarm.errors import PreconditionError
from swarmctl.cli.compose.group import project_option, selection_of, services_argument
from swarmctl.cli.compose.lifecycle import timeout_option
from swarmctl.cli.parsing.options import flag


@click.command()
@services_argument
@project_option
@flag("-v, --volumes", "Also remove its volumes on every node, with their data")
@flag("-y, --yes", "Remove the volumes without asking")
@flag("--remove-orphans", "Also remove the services that the Compose file no longer has")
@timeout_option
@click.pass_context
def down(
    ctx: click.Context,
    /,
    services: tuple[str, ...],
    project_name: str,
    volumes: bool,
    yes: bool,
    remove_orphans: bool,
    wait_timeout: int,
) -> None:
    """Remove the project's services, networks, secrets and configs, and wait until they are gone.

    It removes the services that you name, or else those of the Compose file's active profiles. With
    -p and no file, it removes all. With -v, it lists the volumes and asks first. It never removes
    external volumes or shared storage.
    """
    from swarmctl.cli.compose.deployed import locked_project
    from swarmctl.cli.compose.removal import Removal

    if volumes and not (yes or sys.stdin.isatty()):
        raise PreconditionError("there is no terminal to ask before volumes are removed: use --yes")
    selection = selection_of(ctx, project_name)
    with locked_project(ctx.obj, selection, services, "a removal", wait_timeout) as project:
        removal = Removal(project, services, remove_orphans=remove_orphans)
        must_ask = volumes and removal.list_volumes() and not yes
        if must_ask and not click.confirm("Remove these volumes and their data?", err=True):
            raise PreconditionError("nothing was removed")
        removal.carry_out(wait_timeout)
