"""``swarm compose ls`` and ``swarm compose ps``."""

from __future__ import annotations

import json
import re
import shlex
import sys
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

import click

from swarm.contract import STACK_LABEL
from swarmctl.cli.api import Api, path
from swarmctl.cli.compose.group import project_option, selected_project, services_argument
from swarmctl.cli.compose.project import project_overview, select_services
from swarmctl.cli.compose.tasks import CURRENT_STATES, Replica, replicas_of
from swarmctl.cli.parsing.options import FORMAT_HELP, flag, option, parse_filters, repeatable
from swarmctl.cli.printing.output import (
    ID_LENGTH,
    Labels,
    Row,
    columns,
    print_list,
    short_image,
    show_ports,
    since,
    timestamp,
)
from swarmctl.cli.stacks import by_project
from swarmctl.cli.views import with_addresses
from swarmctl.text import go_time, natural

_STATES: Final = click.Choice(
    ["created", "running", "exited", "removing", "dead", "unknown", "paused", "restarting"]
)
_COLUMNS: Final = columns("Replica", "Node", "Status", "Release", "Ports", Replica="NAME")


@click.command()
@flag("-a, --all, show_all", "Also show the projects in which nothing runs")
@repeatable("--filter, filters", "Only show the names that match a pattern", "name=PATTERN")
@option("--format, form", "Output format", type=click.Choice(["table", "json"]), default="table")
@flag("-q, --quiet", "Only display the names")
@click.pass_obj
def ls(host: str | None, /, show_all: bool, filters: Sequence[str], form: str, quiet: bool) -> None:
    """List the projects and other stacks."""
    try:
        patterns = list(map(re.compile, parse_filters(filters, known=["name"]).get("name", [""])))
    except re.error as error:
        raise click.BadParameter(str(error), param_hint="--filter") from error
    in_stacks = {"label": [STACK_LABEL]}
    services, tasks, nodes = Api(host).get(
        path("services", filters=in_stacks), path("tasks", filters=in_stacks), "/nodes"
    )
    rows = []
    for project, own in by_project(services).items():
        counts = _count_states(replicas_of(own, tasks, nodes))
        if not show_all:
            counts = {state: count for state, count in counts.items() if state in CURRENT_STATES}
        if (counts or show_all) and any(pattern.search(project) for pattern in patterns):
            status = ", ".join(f"{state}({counts[state]})" for state in sorted(counts))
            rows.append({"Name": project, "Status": status or "exited(0)", "ConfigFiles": ""})
    rows.sort(key=lambda row: natural(row["Name"]))
    if form == "json" and not quiet:
        print(json.dumps(rows, separators=(",", ":")))
    else:
        print_list(rows, columns("Name", "Status"), form="table", quiet="Name" if quiet else "")


def _count_states(replicas: Iterable[Replica]) -> dict[str, int]:
    """Count the replicas in each state. A replica runs if any of its tasks does."""
    states: dict[str, str] = {}
    for replica in replicas:
        if replica.name not in states or replica.state == "running":
            states[replica.name] = replica.state
    return Counter(states.values())


@click.command()
@services_argument
@project_option
@flag("-a, --all, show_all", "Also show the tasks that have ended")
@repeatable("--status, states", "Only show the tasks in this state", "STATE", type=_STATES)
@repeatable("--filter, filters", "The same as --status", "status=STATE")
@option("--format, form", FORMAT_HELP, default="table")
@flag("--no-trunc", "Don't truncate output")
@flag("-q, --quiet", "Only display container IDs")
@flag("--services, only_services", "Only display the names of the tasks' services")
@click.pass_context
def ps(
    ctx: click.Context,
    /,
    services: Sequence[str],
    project_name: str,
    show_all: bool,
    states: Sequence[str],
    filters: Sequence[str],
    form: str,
    no_trunc: bool,
    quiet: bool,
    only_services: bool,
) -> None:
    """List a project's tasks on all nodes.

    RELEASE is the release that introduced a task's spec, if that is known.
    """
    wanted = set(states)
    for text in parse_filters(filters, known=["status"]).get("status", ()):
        wanted.add(_STATES.convert(text, None, ctx))
    if not wanted:
        wanted = set(_STATES.choices if show_all else CURRENT_STATES)
    api = Api(ctx.obj)
    project = selected_project(ctx, project_name)
    all_services, tasks, nodes = project_overview(api, project, releasesOf=project)
    selected = select_services(all_services, services)
    all_replicas = replicas_of(selected, tasks, nodes)
    replicas = [replica for replica in all_replicas if replica.state in wanted]
    rows = [_row(project, replica, no_trunc=no_trunc or quiet) for replica in replicas]
    if quiet:
        print_list([row for row in rows if row["ID"]], {}, form="table", quiet="ID")
    elif only_services:
        for key in dict.fromkeys(replica.key for replica in replicas):
            click.echo(key)
    elif form == "table":
        if not states and not filters:
            rows = _with_idle_services(rows, selected, all_replicas)
        _print_table(rows, no_trunc=no_trunc)
    else:
        print_list(rows, {}, form=form)


def _print_table(rows: Sequence[Row], *, no_trunc: bool) -> None:
    if no_trunc or not sys.stdout.isatty():
        print_list(rows, _COLUMNS, form="table")
        return
    import shutil

    from swarmctl.cli.printing.fitting import fit_table  # slow to import

    width = shutil.get_terminal_size().columns
    print("\n".join(fit_table(rows, _COLUMNS, width, names=("Replica", "Node"))))


def _with_idle_services(
    rows: list[Row], services: Mapping[str, Row], replicas: Sequence[Replica]
) -> list[Row]:
    """Add a row for each service that has none, to say why."""
    shown = {row["Service"] for row in rows}
    for key, service in services.items():
        if key not in shown:
            idle = {"Service": key, "Replica": key, "Status": _why_idle(service, key, replicas)}
            rows.append(dict.fromkeys(_COLUMNS, "") | idle)
    return sorted(rows, key=lambda row: natural(row["Service"]))


def _why_idle(service: Row, key: str, replicas: Iterable[Replica]) -> str:
    if service.get("Stopped"):
        return "Stopped"
    return next((_status(replica) for replica in replicas if replica.key == key), "No task")


def _row(project: str, replica: Replica, *, no_trunc: bool) -> Row:
    task = replica.task
    container = task["Status"].get("ContainerStatus", {})
    spec = task["Spec"].get("ContainerSpec", {})
    ports = _ports(replica)
    shown_ports = (show_ports(ports, mode) for mode in ("ingress", "host"))
    image = spec.get("Image", "")
    return {
        "ID": container.get("ContainerID", "")[: None if no_trunc else ID_LENGTH],
        "TaskID": task["ID"],
        "Name": f"{project}-{replica.name}",
        "Names": f"{project}-{replica.name}",
        "Replica": replica.name,
        "Project": project,
        "Service": replica.key,
        "Node": replica.node,
        "Image": image if no_trunc else short_image(image),
        "Command": f'"{shlex.join([*spec.get("Command", ()), *spec.get("Args", ())])}"',
        "Labels": Labels(spec.get("Labels") or {}),
        "CreatedAt": go_time(task["CreatedAt"]),
        "RunningFor": f"{since(timestamp(task['CreatedAt']))} ago",
        "State": replica.state,
        "Status": _status(replica),
        "Health": replica.health,
        "ExitCode": container.get("ExitCode", 0),
        "Error": task["Status"].get("Err", ""),
        "Release": str(task.get("Release") or ""),
        "Ports": ", ".join(filter(None, shown_ports)),
        "Publishers": _publishers(ports),
    }


def _ports(replica: Replica) -> Sequence[Row]:
    """Return the ports of the routing mesh and of its host on which a running task is reached."""
    if replica.state != "running":
        return []
    of_service = replica.service["Endpoint"].get("Ports", ())
    ports = [port for port in of_service if port["PublishMode"] == "ingress"]
    for port in replica.task["Status"].get("PortStatus", {}).get("Ports", ()):
        ports.append({**port, "PublishMode": "host"})
    return with_addresses(replica.service, ports)


def _publishers(ports: Iterable[Row]) -> list[Row]:
    return [
        {
            "URL": address,
            "TargetPort": port.get("TargetPort", 0),
            "PublishedPort": port.get("PublishedPort", 0),
            "Protocol": port["Protocol"],
        }
        for port in ports
        for address in port.get("Addresses", ["0.0.0.0"])
    ]


def _status(replica: Replica) -> str:
    status = replica.task["Status"]
    age = since(timestamp(status["Timestamp"]))
    container = status.get("ContainerStatus", {})
    if replica.state == "running":
        health = {"": "", "healthy": " (healthy)", "starting": " (health: starting)"}
        return f"Up {age}{health[replica.health]}"
    if replica.is_cancelled:
        return "Never started"
    if replica.state == "unknown":
        return "Unknown (node unreachable)"
    if replica.state == "exited" and container.get("ContainerID") and status["State"] != "rejected":
        note = " (stopped)" if replica.service.get("Stopped") else ""
        return f"Exited ({container.get('ExitCode', 0)}) {age} ago{note}"
    state: str = status["State"].capitalize()
    return f"{state}: {status['Err']}" if status.get("Err") else state
