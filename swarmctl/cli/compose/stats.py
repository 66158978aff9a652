"""``swarm compose stats``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from swarm.contract import STACK_LABEL
from swarmctl.cli.api import Api, path
from swarmctl.cli.compose.group import project_option, selected_project, services_argument
from swarmctl.cli.compose.project import project_services, select_services
from swarmctl.cli.compose.tasks import replicas_of
from swarmctl.cli.parsing.stats_flags import stats_flags
from swarmctl.cli.printing.stats import Selected, StatsOptions, print_stats

if TYPE_CHECKING:
    from swarm.client import Client


@click.command()
@services_argument
@project_option
@stats_flags
@click.pass_context
def stats(
    ctx: click.Context, /, services: tuple[str, ...], project_name: str, **flags: Any
) -> None:
    """Show the CPU, memory, traffic and restarts of a project's tasks, live."""
    project = selected_project(ctx, project_name)
    api = Api(ctx.obj)

    def select(client: Client) -> Selected:
        selected = select_services(project_services(api, project), services)
        in_project = {"label": [f"{STACK_LABEL}={project}"]}
        listed, nodes = api.get(path("tasks", filters=in_project), "/nodes")
        names = {
            it.task["ID"]: {"Name": f"{project}-{it.name}", "Replica": it.name, "Service": it.key}
            for it in replicas_of(selected, listed, nodes)
        }
        # Only gRPC has the restarts of a task's slot.
        tasks = client.tasks(service_ids=[service["ID"] for service in selected.values()])
        return Selected([task for task in tasks if task.id in names], names)

    print_stats(ctx.obj, select, StatsOptions(**flags))
