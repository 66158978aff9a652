"""The commands of ``swarm service`` that move slots between nodes."""

from __future__ import annotations

import click

from swarm.api.overswarm.v1 import slots_pb2
from swarm.client import Client
from swarm.errors import NotFoundError
from swarm.lookup import lookup
from swarmctl.cli.api import Api
from swarmctl.cli.completion import complete_nodes
from swarmctl.cli.options import flag, option, pass_api, pass_client
from swarmctl.cli.output import printable
from swarmctl.cli.service_wait import wait_options, wait_until_converged


@click.command()
@click.argument("target", metavar="SERVICE.SLOT")
@option("--to", "Node that has the slot's data now", metavar="NODE", shell_complete=complete_nodes)
@pass_client
def release(client: Client, target: str, to: str | None) -> None:
    """Let a slot of a sticky service start on another node.

    Its data is not copied. The slot then stays on its new node.
    """
    service, _, slot = target.rpartition(".")
    if not (service and slot.isascii() and slot.isdigit() and len(slot) < 10):
        raise click.UsageError(f"{target!r} is not SERVICE.SLOT, such as db.1")
    request = slots_pb2.ReleaseSlotRequest(service=service, slot=int(slot))
    if to:
        node = lookup("node", to, _hostnames(client).items(), lambda entry: entry)
        if node is None:
            raise NotFoundError(f"node {to} not found")
        request.node_id = node[0]
    client.slots.ReleaseSlot(request)
    click.echo(target)


@click.command()
@click.argument("name", metavar="SERVICE")
@flag("--dry-run", "Only print the moves")
@wait_options
@pass_client
@pass_api
def rebalance(api: Api, client: Client, name: str, dry_run: bool, wait: bool, quiet: bool) -> None:
    """Spread the tasks of a service over the nodes.

    As few tasks as possible move, under the service's update policy.
    """
    moves = client.slots.Rebalance(slots_pb2.RebalanceRequest(service=name, dry_run=dry_run)).moves
    if not moves:
        click.echo(f"{name} is balanced: no task needs to move")
        return
    hostnames, verb = _hostnames(client), "would move" if dry_run else "moves"
    for move in moves:
        source, target = (hostnames.get(it, it) for it in (move.from_node_id, move.to_node_id))
        click.echo(printable(f"{name}.{move.slot} {verb} from {source} to {target}"))
    if wait and not dry_run:
        wait_until_converged(api, name, quiet=quiet)


def _hostnames(client: Client) -> dict[str, str]:
    return {
        node.id: (node.description.hostname if node.description else "") or node.id
        for node in client.nodes()
    }
