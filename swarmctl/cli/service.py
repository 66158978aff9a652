"""``swarm service``."""

from __future__ import annotations

import click

from swarm.errors import InvalidArgumentError
from swarmctl.cli.api import Api, path
from swarmctl.cli.groups import Group, for_each
from swarmctl.cli.options import (
    detach_option,
    flag,
    format_option,
    list_options,
    pass_api,
)
from swarmctl.cli.output import ListOptions, Row
from swarmctl.cli.retry import retry_if_changed
from swarmctl.cli.views import list_services, list_tasks, show_services

_services_argument = click.argument("names", metavar="SERVICE...", nargs=-1, required=True)


@click.group(
    cls=Group,
    lazy={
        "create": "swarmctl.cli.service_edit:create",
        "logs": "swarmctl.cli.service_logs:logs",
        "update": "swarmctl.cli.service_edit:update",
    },
)
def service() -> None:
    """Manage Swarm services."""


@service.command()
@list_options("id", "label", "mode", "name")
@pass_api
def ls(api: Api, options: ListOptions) -> None:
    """List services."""
    list_services(api, options)


@service.command()
@_services_argument
@format_option
@flag("--pretty", "Print the information in a human friendly format")
@pass_api
def inspect(api: Api, names: tuple[str, ...], form: str, pretty: bool) -> None:
    """Display detailed information on one or more services."""
    show_services(api, names, form=form, pretty=pretty)


@service.command()
@_services_argument
@list_options("id", "name", "node", "desired-state", no_trunc=True, quiet="Only display task IDs")
@pass_api
def ps(api: Api, names: tuple[str, ...], options: ListOptions) -> None:
    """List the tasks of one or more services."""
    list_tasks(api, names, options)


@service.command()
@click.argument("targets", metavar="SERVICE=REPLICAS...", nargs=-1, required=True)
@detach_option
@pass_api
def scale(api: Api, targets: tuple[str, ...]) -> int:
    """Scale one or multiple replicated services."""
    for target in targets:
        replicas = target.partition("=")[2]
        if not replicas.isascii() or not replicas.isdigit():
            raise click.UsageError(f"{target!r} is not SERVICE=REPLICAS")

    @retry_if_changed
    def scale_one(target: str) -> str:
        name, _, replicas = target.partition("=")
        found = api.get(path("services", name))
        if "Replicated" not in found["Spec"]["Mode"]:
            raise InvalidArgumentError("scale can only be used with replicated mode")
        found["Spec"]["Mode"]["Replicated"]["Replicas"] = int(replicas)
        _update(api, found)
        return f"{name} scaled to {replicas}"

    return for_each(targets, scale_one)


@service.command()
@detach_option
@click.argument("name", metavar="SERVICE")
@pass_api
def rollback(api: Api, name: str) -> None:
    """Revert changes to a service's configuration."""
    _update(api, api.get(path("services", name)), rollback="previous")
    click.echo(name)


def _update(api: Api, service: Row, **query: str) -> None:
    """Send a service's spec back."""
    version = service["Version"]["Index"]
    target = path("services", service["ID"], "update", version=version, **query)
    api.call("POST", target, service["Spec"])


@service.command()
@_services_argument
@pass_api
def rm(api: Api, names: tuple[str, ...]) -> int:
    """Remove one or more services."""
    return for_each(names, lambda name: api.call("DELETE", path("services", name)))
