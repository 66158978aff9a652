"""The ``swarm service`` command group and its simpler commands."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import click

from swarm.errors import InvalidArgumentError
from swarmctl.cli.api import Api, path
from swarmctl.cli.parsing.groups import Group, for_each
from swarmctl.cli.parsing.options import (
    flag,
    format_option,
    list_options,
    pass_api,
)
from swarmctl.cli.parsing.stats_flags import stats_flags
from swarmctl.cli.printing.output import ListOptions, Row, print_warning
from swarmctl.cli.printing.stats import Selected, StatsOptions, print_stats
from swarmctl.cli.retry import retry_if_changed
from swarmctl.cli.services.wait import wait_options, wait_until_converged
from swarmctl.cli.views import list_services, list_tasks, show_services

_services_argument = click.argument("names", metavar="SERVICE...", nargs=-1, required=True)


@click.group(
    cls=Group,
    lazy={
        "create": "swarmctl.cli.services.edit:create",
        "exec": "swarmctl.cli.services.exec:exec_",
        "homes": "swarmctl.cli.services.slots:homes",
        "logs": "swarmctl.cli.services.logs:logs",
        "rebalance": "swarmctl.cli.services.slots:rebalance",
        "release": "swarmctl.cli.services.slots:release",
        "run": "swarmctl.cli.services.run:run",
        "update": "swarmctl.cli.services.edit:update",
    },
)
def service() -> None:
    """Manage services."""


@service.command()
@list_options("id", "label", "mode", "name")
@pass_api
def ls(api: Api, options: ListOptions) -> None:
    """List services."""
    list_services(api, options)


@service.command()
@_services_argument
@format_option
@flag("--pretty", "Print the information in a human-friendly format")
@pass_api
def inspect(api: Api, names: tuple[str, ...], form: str, pretty: bool) -> None:
    """Display detailed information on one or more services."""
    show_services(api, names, form=form, pretty=pretty)


@service.command()
@_services_argument
@list_options("id", "name", "node", "desired-state", no_trunc=True, quiet="Only display task IDs")
@flag("--no-resolve", "Do not map IDs to Names")
@pass_api
def ps(api: Api, names: tuple[str, ...], options: ListOptions, no_resolve: bool) -> None:
    """List the tasks of one or more services."""
    list_tasks(api, names, options, resolve=not no_resolve)


@service.command()
@click.argument("names", metavar="[SERVICE...]", nargs=-1)
@stats_flags
@click.pass_obj
def stats(host: str | None, /, names: tuple[str, ...], **flags: Any) -> None:
    """Show the CPU, memory, traffic and restarts of services' tasks, live.

    Without a name, it shows all services.
    """
    api = Api(host)
    ids = [api.get(path("services", name))["ID"] for name in names]
    options = StatsOptions(**flags)
    print_stats(host, lambda client: Selected(client.tasks(service_ids=ids)), options)


@service.command()
@click.argument("targets", metavar="SERVICE=REPLICAS...", nargs=-1, required=True)
@wait_options
@pass_api
def scale(api: Api, targets: tuple[str, ...], wait: bool, quiet: bool) -> int:
    """Scale one or more replicated services.

    \b
    Example:
      swarm service scale shop_web=5
    """  # noqa: D301
    for target in targets:
        replicas = target.partition("=")[2]
        if not replicas.isascii() or not replicas.isdigit():
            raise click.UsageError(f"{target!r} is not SERVICE=REPLICAS")

    @retry_if_changed
    def scale_one(target: str) -> str:
        name, _, replicas = target.partition("=")
        current = api.get(path("services", name))
        set_replicas(current["Spec"], int(replicas))
        send_update(api, current)
        scaled.append(name)
        return f"{name} scaled to {replicas}"

    scaled: list[str] = []
    status = for_each(targets, scale_one)
    if wait:
        for name in scaled:
            wait_until_converged(api, name, quiet=quiet)
    return status


@service.command()
@wait_options
@click.argument("name", metavar="SERVICE")
@pass_api
def rollback(api: Api, name: str, wait: bool, quiet: bool) -> None:
    """Revert changes to a service's configuration."""
    send_update(api, api.get(path("services", name)), rollback="previous")
    click.echo(name)
    if wait:
        wait_until_converged(api, name, quiet=quiet, is_rollback=True)


def set_replicas(spec: Row, replicas: int) -> None:
    """Set the number of tasks of a replicated service or job.

    Raises:
        InvalidArgumentError: the service has another mode.
    """
    mode = spec["Mode"]
    if "Replicated" in mode:
        mode["Replicated"]["Replicas"] = replicas
    elif "ReplicatedJob" in mode:
        mode["ReplicatedJob"]["TotalCompletions"] = replicas
    else:
        raise InvalidArgumentError(
            "replicas can only be used with replicated or replicated-job mode"
        )


def send_update(
    api: Api, service: Row, headers: Mapping[str, str] | None = None, **query: str
) -> None:
    """Send a service's modified spec back to the API, and print any warnings."""
    version = service["Version"]["Index"]
    target = path("services", service["ID"], "update", version=version, **query)
    print_warnings(api.call("POST", target, service["Spec"], headers) or {})


def print_warnings(answer: Row) -> None:
    for warning in answer.get("Warnings") or ():
        print_warning(warning)


@service.command()
@_services_argument
@pass_api
def rm(api: Api, names: tuple[str, ...]) -> int:
    """Remove one or more services."""
    return for_each(names, lambda name: api.call("DELETE", path("services", name)))
