"""``swarm compose exec`` and ``swarm compose run``."""

from __future__ import annotations

from typing import Any

import click

from swarm.client import connect
from swarm.errors import PreconditionError
from swarmctl.cli.api import Api
from swarmctl.cli.compose.group import project_option, selected_project, service_argument
from swarmctl.cli.compose.project import project_overview, project_services, select_services
from swarmctl.cli.compose.tasks import Replica, replicas_of
from swarmctl.cli.containers.stream import exit_code_125
from swarmctl.cli.parsing.options import command_argument, flag, option, repeatable
from swarmctl.cli.printing.tasks import ENDED
from swarmctl.cli.services.exec import run_remotely
from swarmctl.cli.services.run import opening, run_one_off, run_options, session_options


@click.command("exec", context_settings={"allow_interspersed_args": False})
@project_option
@option("--index", "The replica (default: the first that runs)", type=click.IntRange(min=1))
@session_options
@flag("-t, --tty", "Has no effect: a terminal always gets a pseudo-TTY", expose_value=False)
@service_argument
@command_argument
@click.pass_context
def exec_(
    ctx: click.Context,
    /,
    service: str,
    argv: tuple[str, ...],
    project_name: str,
    index: int | None,
    **flags: Any,
) -> int:
    """Execute a command in a running task of a service, on any node."""
    project = selected_project(ctx, project_name, changes=True)
    all_services, tasks, nodes = project_overview(Api(ctx.obj), project)
    services = select_services(all_services, [service])
    replicas = replicas_of(services, tasks, nodes)
    running = [item for item in replicas if item.state == "running" and index in {None, item.index}]
    if index and any(item.index == 0 for item in replicas):
        (found,) = services.values()
        raise PreconditionError(
            f"service {service} is global, so its replicas have no index: pick a node with"
            f" 'swarm service exec {found['Spec']['Name']}.NODE COMMAND'"
        )
    if not running:
        what = f"replica {index} of service {service}" if index else f"service {service}"
        raise PreconditionError(f"{what} is not running: see 'swarm compose ps -a {service}'")
    first = opening(min(running, key=_unfitness).task["ID"], argv, flags)
    with exit_code_125(), connect(ctx.obj) as client:
        return run_remotely(client, client.exec.Run, first)


def _unfitness(replica: Replica) -> tuple[bool, bool]:
    """Rank the tasks that are being stopped last, and those that are starting before them."""
    return replica.task["DesiredState"] in ENDED, replica.task["Status"]["State"] != "running"


@click.command(context_settings={"allow_interspersed_args": False})
@repeatable("--env-from-file, env_file", "Read environment variables from a file", "FILE")
@run_options
@service_argument
@click.argument("argv", metavar="[COMMAND [ARG...]]", nargs=-1, type=click.UNPROCESSED)
@click.pass_context
def run(ctx: click.Context, /, service: str, argv: tuple[str, ...], **flags: Any) -> int:
    """Run a one-off command in a new task of a deployed service.

    The task has the service's image, variables, secrets, networks and volumes, but gets none of
    its traffic. It runs on the node with the data of the first replica; use SERVICE.SLOT or
    SERVICE.NODE for another. It is removed when the command ends, or when you interrupt it.
    """
    services = project_services(Api(ctx.obj), selected_project(ctx, changes=True))
    name, dot, place = (service, "", "") if service in services else service.partition(".")
    (found,) = select_services(services, [name]).values()
    with exit_code_125(), connect(ctx.obj) as client:
        return run_one_off(client, found["Spec"]["Name"] + dot + place, argv, flags)
