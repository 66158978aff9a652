"""``swarm compose stop``, ``start`` and ``restart``. None of them is a release."""

from __future__ import annotations

import click

from swarmctl.cli.compose.group import project_option, selection_of, services_argument
from swarmctl.cli.parsing.options import COUNT, flag, option
from swarmctl.cli.printing.output import print_warning

timeout_option = option(
    "--wait-timeout", "Seconds to wait (0 for no limit)", type=COUNT, default=600
)


@click.command()
@services_argument
@project_option
@timeout_option
@click.pass_context
def stop(
    ctx: click.Context, /, services: tuple[str, ...], project_name: str, wait_timeout: int
) -> None:
    """Stop services, each before those that it depends on.

    A stopped service keeps its replicas with their files, its addresses and its ports, and stays
    stopped until 'start' or 'up'. The exit status is 0 only if all its tasks have ended.
    """
    from swarmctl.cli.compose.deployed import locked_project, not_deployed
    from swarmctl.cli.compose.running import stop_services

    selection = selection_of(ctx, project_name)
    with locked_project(ctx.obj, selection, services, "a stop", wait_timeout) as project:
        if names := project.select(services):
            stop_services(project, names, wait_timeout)
        else:
            print_warning(str(not_deployed(project.name)))


@click.command()
@services_argument
@project_option
@flag("--wait", "Has no effect: it always waits until the services are healthy", expose_value=False)
@timeout_option
@click.pass_context
def start(
    ctx: click.Context,
    /,
    services: tuple[str, ...],
    project_name: str,
    wait_timeout: int,
) -> None:
    """Start stopped services, each after those that it depends on.

    Those are started too. No finished job runs again. The exit status is 0 only if all of them run.
    """
    from swarmctl.cli.compose.deployed import locked_project, not_deployed
    from swarmctl.cli.compose.running import start_services
    from swarmctl.deploy.dependencies import with_requirements

    selection = selection_of(ctx, project_name)
    with locked_project(ctx.obj, selection, services, "a start", wait_timeout) as project:
        if not project.services:
            raise not_deployed(project.name)
        names = with_requirements(project.graph, project.select(services))
        start_services(project, names & project.services.keys(), wait_timeout, restarts=False)


@click.command()
@services_argument
@project_option
@flag("--no-deps", "Do not restart the services that depend on these with 'restart: true'")
@timeout_option
@click.pass_context
def restart(
    ctx: click.Context,
    /,
    services: tuple[str, ...],
    project_name: str,
    no_deps: bool,
    wait_timeout: int,
) -> None:
    """Replace the tasks of services by their update settings, in the order of dependencies.

    Replicas keep their files. It starts a stopped service, and runs no finished job again. Changes
    to the Compose file need 'up'. The exit status is 0 only if the new tasks run.
    """
    from swarmctl.cli.compose.deployed import locked_project, not_deployed
    from swarmctl.cli.compose.running import start_services
    from swarmctl.deploy.dependencies import with_dependents

    selection = selection_of(ctx, project_name)
    with locked_project(ctx.obj, selection, services, "a restart", wait_timeout) as project:
        names = project.select(services)
        if not names:
            print_warning(str(not_deployed(project.name)))
            return
        if not no_deps:
            names = with_dependents(project.graph, names, only_restart=True)
        start_services(project, names & project.services.keys(), wait_timeout, restarts=True)
