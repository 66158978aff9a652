"""The ``swarm node`` commands."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from swarm.errors import NotFoundError
from swarm.images.reference import DISCARD_LABEL
from swarmctl.cli.admin import node_drain
from swarmctl.cli.admin.node_images import image_warnings
from swarmctl.cli.api import Api, path
from swarmctl.cli.parsing.completion import complete_nodes
from swarmctl.cli.parsing.groups import Group, for_each
from swarmctl.cli.parsing.options import (
    AVAILABILITY,
    KEY_VALUE,
    flag,
    format_option,
    list_options,
    option,
    pass_api,
    pass_client,
    repeatable,
)
from swarmctl.cli.parsing.stats_flags import stats_flags
from swarmctl.cli.printing.output import ListOptions, Row
from swarmctl.cli.printing.progress import spinner
from swarmctl.cli.printing.stats import Selected, StatsOptions, print_stats
from swarmctl.cli.printing.tasks import print_tasks
from swarmctl.cli.retry import retry_if_changed
from swarmctl.cli.views import find_node, hostname, list_nodes, show_nodes

if TYPE_CHECKING:
    from swarm.client import Client

_nodes_argument = click.argument(
    "names", metavar="self|NODE...", nargs=-1, required=True, shell_complete=complete_nodes
)


@click.group(
    cls=Group,
    lazy={
        "wait": "swarmctl.cli.admin.node_wait:wait",
        "replace": "swarmctl.cli.admin.node_replace:replace",
    },
)
def node() -> None:
    """Manage nodes."""


@node.command()
@list_options("id", "label", "node.label", "membership", "name", "role")
@pass_api
def ls(api: Api, options: ListOptions) -> None:
    """List nodes in the swarm."""
    list_nodes(api, options)


@node.command()
@click.argument("names", metavar="[NODE...]", nargs=-1, shell_complete=complete_nodes)
@list_options("id", "label", "name", "desired-state", no_trunc=True, quiet="Only display task IDs")
@flag("--no-resolve", "Do not map IDs to Names")
@pass_api
def ps(api: Api, names: tuple[str, ...], options: ListOptions, no_resolve: bool) -> None:
    """List the tasks of one or more nodes, by default of this one."""
    ids = [find_node(api, name)["ID"] for name in names or ("self",)]
    tasks, nodes = api.get(path("tasks", filters={"node": ids}), "/nodes")
    hostnames = {member["ID"]: hostname(member) for member in nodes}
    print_tasks(tasks, hostnames, options, resolve=not no_resolve)


@node.command()
@click.argument("names", metavar="[NODE...]", nargs=-1, shell_complete=complete_nodes)
@stats_flags
@click.pass_obj
def stats(host: str | None, /, names: tuple[str, ...], **flags: Any) -> None:
    """Show the CPU, memory, traffic and restarts of nodes' tasks, live.

    Without a name, it shows this node.
    """
    api = Api(host)
    ids = [find_node(api, name)["ID"] for name in names or ("self",)]
    options = StatsOptions(**flags)
    print_stats(host, lambda client: Selected(client.tasks(node_ids=ids)), options)


@node.command()
@_nodes_argument
@format_option
@flag("--pretty", "Print the information in a human-friendly format")
@pass_api
def inspect(api: Api, names: tuple[str, ...], form: str, pretty: bool) -> None:
    """Display detailed information on one or more nodes."""
    show_nodes(api, names, form=form, pretty=pretty)


@node.command()
@click.argument("name", metavar="NODE", shell_complete=complete_nodes)
@option("--availability", "Availability of the node", type=AVAILABILITY)
@option("--role", "Role of the node", type=click.Choice(["worker", "manager"]))
@repeatable("--label-add", "Add or update a node label", type=KEY_VALUE)
@repeatable("--label-rm", "Remove a node label", "KEY")
@flag("--dry-run", "Only list what a drain would move, stop or leave waiting")
@flag("-y, --yes", "Do not pause after the warnings of a drain")
@pass_api
def update(api: Api, name: str, dry_run: bool, yes: bool, **changes: Any) -> None:
    """Update a node.

    A drain first warns about the services that have data on the node.

    \b
    Examples:
      swarm node update --availability drain --dry-run w1
      swarm node update --label-add zone=a w1
    """  # noqa: D301
    if changes["availability"] == "drain":
        node_id = find_node(api, name)["ID"]
        node_drain.warn(api, node_id, pauses=not (yes or dry_run))
        if dry_run:
            node_drain.print_effects(api, click.get_current_context().obj, node_id)
            return
    elif dry_run:
        raise click.UsageError("--dry-run needs --availability drain")
    _edit(api, name, **changes)
    click.echo(name)


@retry_if_changed
def _edit(
    api: Api,
    name: str,
    availability: str | None,
    role: str | None,
    label_add: tuple[tuple[str, str], ...],
    label_rm: tuple[str, ...],
) -> None:
    target = find_node(api, name)
    labels = target["Spec"]["Labels"]
    for key in label_rm:
        if key not in labels:
            raise NotFoundError(f"key {key} doesn't exist in node's labels")
        del labels[key]
    labels.update(label_add)
    _update(api, target, Role=role, Availability=availability)


@node.command("set-address")
@option(
    "--advertise-addr",
    "Address at which other nodes reach this one",
    metavar="IP|INTERFACE[:PORT]|auto",
)
@option(
    "--data-path-addr", "Address for the traffic between containers", metavar="IP|INTERFACE|auto"
)
@option(
    "--listen-addr",
    "Address that gossip and a manager listen on",
    metavar="IP|INTERFACE[:PORT]|auto",
)
@pass_client
def set_address(client: Client, **flags: str) -> None:
    """Change the addresses of this node.

    Its containers keep running. Addresses that you do not give stay as they are, but a listen or
    data path address that equals the advertised one changes with it. 'auto' restores the default.
    """
    from swarm.api.overswarm.v1 import local_pb2  # slow to import
    from swarmctl.cli.admin.cluster import JOIN_TIMEOUT, print_address_notes

    with spinner("Changing the addresses"):
        client.local.SetAddresses(local_pb2.SetAddressesRequest(**flags), timeout=JOIN_TIMEOUT)
        info = client.info()
    click.echo(
        f"This node advertises {info.advertise_addr}; its data path address is"
        f" {info.data_path_addr}."
    )
    print_address_notes(info)
    if info.lifecycle != local_pb2.NODE_LIFECYCLE_ACTIVE:
        click.echo(
            f"Warning: this node is not connected yet: {info.error or 'it is starting'}", err=True
        )


@node.command()
@click.argument("managers", metavar="HOST[:PORT]...", nargs=-1, required=True)
@pass_client
def reconnect(client: Client, managers: tuple[str, ...]) -> None:
    """Tell this node where the managers are.

    This is needed only if all of them got new addresses while the node was off, or if it has lost
    its list of managers.
    """
    from swarm.api.overswarm.v1 import local_pb2
    from swarmctl.cli.admin.cluster import JOIN_TIMEOUT

    with spinner(f"Connecting to {managers[0]}"):
        client.local.Reconnect(
            local_pb2.ReconnectRequest(remote_addrs=managers), timeout=JOIN_TIMEOUT
        )
    click.echo("This node is connected to the swarm.")


def _update(api: Api, node: Row, **changes: str | None) -> None:
    """Update fields of a node's spec. Fields given as None are left unchanged."""
    spec = dict(node["Spec"])
    spec.update({key: value for key, value in changes.items() if value is not None})
    api.call("POST", path("nodes", node["ID"], "update", version=node["Version"]["Index"]), spec)


def _change_role(
    api: Api, names: tuple[str, ...], role: str, message: str, *, force: bool = False
) -> int:
    @retry_if_changed
    def change(name: str) -> str:
        target = find_node(api, name)
        if force and "ManagerStatus" in target:  # also if its demotion is already waiting
            target["Spec"]["Labels"] = {**target["Spec"].get("Labels", {}), DISCARD_LABEL: "true"}
        elif target["Spec"]["Role"] == role:
            return f"Node {target['ID']} is already a {role}."
        _update(api, target, Role=role)
        return f"Node {name} {message} in the swarm."

    return for_each(names, change)


@node.command()
@_nodes_argument
@pass_api
def promote(api: Api, names: tuple[str, ...]) -> int:
    """Promote one or more workers to managers."""
    return _change_role(api, names, "manager", "promoted to a manager")


@node.command()
@_nodes_argument
@flag("-f, --force", "Demote a manager even if it has the only copy of an image in use")
@pass_api
def demote(api: Api, names: tuple[str, ...], force: bool) -> int:
    """Demote one or more managers to workers."""
    status = _change_role(api, names, "worker", "demoted to a worker", force=force)
    for warning in image_warnings(api, click.get_current_context().obj):
        click.echo(f"Warning: {warning}", err=True)
    return status


@node.command()
@_nodes_argument
@flag("-f, --force", "Remove a node even if it is not down")
@pass_api
def rm(api: Api, names: tuple[str, ...], force: bool) -> int:
    """Remove one or more nodes from the swarm."""

    def remove(name: str) -> None:
        node_id = find_node(api, name)["ID"]
        api.call("DELETE", path("nodes", node_id, force=int(force)))

    return for_each(names, remove)
