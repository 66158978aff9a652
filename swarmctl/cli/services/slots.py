"""The ``swarm service`` commands for replica placement: ``homes``, ``release``, ``rebalance``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

import click

from swarm.api.overswarm.v1 import slots_pb2
from swarm.client import Client
from swarm.errors import NotFoundError
from swarm.model import NodeState, SlotHome
from swarm.reports.homes import status_of
from swarm.util.lookup import lookup
from swarmctl.cli.api import Api
from swarmctl.cli.parsing.completion import complete_nodes
from swarmctl.cli.parsing.options import flag, list_options, option, pass_api, pass_client
from swarmctl.cli.printing.output import ListOptions, print_warning, printable
from swarmctl.cli.services.move_check import refuse_or_warn
from swarmctl.cli.services.move_data import data_objections, data_to_bring
from swarmctl.cli.services.wait import wait_options, wait_until_converged

_COLUMNS: Final = {"Name": "SLOT", "Node": "NODE", "NodeID": "NODE ID", "Status": "STATUS"}


@click.command()
@click.argument("names", metavar="[SERVICE...]", nargs=-1)
@list_options(quiet="Only display slots")
@pass_client
def homes(client: Client, names: tuple[str, ...], options: ListOptions) -> None:
    """List the nodes that have the data of sticky slots.

    A slot has a home once one of its tasks has run. Homes outlive their service, like volumes.
    """
    stored = client.cluster().slot_homes
    nodes = client.nodes()
    services = {service.spec.annotations.name: service.id for service in client.services()}
    known = {home.service: "" for home in stored} | services
    wanted = set()
    for name in names:
        entry = lookup("service", name, known.items(), lambda entry: (entry[1], entry[0]))
        if entry is None:
            raise NotFoundError(f"service {name} not found")
        wanted.add(entry[0])
    rows = []
    for home in sorted(stored, key=lambda home: (home.service, home.slot)):
        if not home.node_id or (wanted and home.service not in wanted):
            continue
        status = status_of(home, nodes)
        text = f"node {status.problem}" if status.problem else "available"
        if home.service not in services:
            text += "; the service was removed"
        elif status.successor:
            text += f"; {status.advice}"
        rows.append(
            {
                "Name": f"{home.service}.{home.slot}",
                "Service": home.service,
                "Slot": home.slot,
                "Node": status.hostname,
                "NodeID": home.node_id,
                "Status": text,
            }
        )
    options.print(rows, _COLUMNS, key="Name")


@click.command()
@click.argument("targets", metavar="SERVICE.SLOT...", nargs=-1, required=True)
@option("--to", "Node that has the slot's data now", metavar="NODE", shell_complete=complete_nodes)
@flag("-f, --force", "Release even a running slot, or to a node that would be refused")
@pass_client
def release(client: Client, targets: tuple[str, ...], to: str | None, force: bool) -> None:
    """Move sticky replicas to another node.

    This copies no data. Copy a replica's volumes first, and name the node that has them with --to.
    Without --to, the replica may start on any node, without its data. Either way, it then stays on
    its new node. A node is refused if it lacks the data, if the replica cannot run there, or if
    another replica writes to a volume or path of the same name there.
    """
    slots = list(map(_parse_slot, targets))
    node_id = _find_node(client, to) if to else ""
    names = [slots_pb2.SlotName(service=service, slot=slot) for service, slot in slots]
    question = slots_pb2.CheckMoveRequest(slots=names, node_id=node_id, force=force)
    verdict = client.slots.CheckMove(question)
    advice = "correct that or choose another node" if to else "add a node or make one suitable"
    stored = {(home.service, home.slot): home for home in client.cluster().slot_homes}
    lacks = _data_objections(client, slots, stored, node_id) if to else []
    if lacks and not verdict.objections:
        advice = "copy the data there"
    refuse_or_warn([*verdict.objections, *lacks], advice, force=force)
    for target, (service, slot), new_home in zip(targets, slots, verdict.node_ids, strict=True):
        home = stored.get((service, slot))
        if not to and home and home.node_id:
            print_warning(f"the data of {target} stays on {home.hostname or home.node_id}")
        if new_home and not to:
            hostname = _hostnames(client).get(new_home, new_home)
            print_warning(f"{target} goes to {hostname}, where no other replica uses its volumes")
        request = slots_pb2.ReleaseSlotRequest(
            service=service, slot=slot, node_id=new_home, force=force, together=names
        )
        client.slots.ReleaseSlot(request)
        click.echo(target)


def _data_objections(
    client: Client,
    slots: Sequence[tuple[str, int]],
    homes: Mapping[tuple[str, int], SlotHome],
    node_id: str,
) -> list[str]:
    """Return why slots that have a home might start on another node without their data."""
    nodes = {node.id: node for node in client.nodes()}
    services = client.services()
    sources: set[str] = set()
    for name, slot in slots:
        service = lookup("service", name, services, lambda it: (it.id, it.spec.annotations.name))
        home = homes.get((service.spec.annotations.name, slot)) if service else None
        if service and home and home.node_id != node_id:
            sources |= data_to_bring(client, service, home, nodes.get(home.node_id), nodes[node_id])
    return data_objections(client, nodes[node_id], sources)


def _parse_slot(target: str) -> tuple[str, int]:
    service, _, slot = target.rpartition(".")
    if not (service and slot.isascii() and slot.isdigit() and len(slot) < 10):
        raise click.UsageError(f"{target!r} is not SERVICE.SLOT, such as db.1")
    return service, int(slot)


def _find_node(client: Client, name: str) -> str:
    """Resolve a node's name or ID, preferring a live node if a rejoined host appears twice."""
    hostnames = _hostnames(client)
    present = [
        node.id
        for node in client.nodes()
        if hostnames.get(node.id) == name and node.status.state is not NodeState.DOWN
    ]
    if len(present) == 1 and name not in hostnames:
        return present[0]
    entry = lookup("node", name, hostnames.items(), lambda entry: entry)
    if entry is None:
        raise NotFoundError(f"node {name} not found")
    return entry[0]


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
    hostnames = _hostnames(client)
    verb = "would move" if dry_run else "moves"
    for move in moves:
        source = hostnames.get(move.from_node_id, move.from_node_id)
        target = hostnames.get(move.to_node_id, move.to_node_id)
        click.echo(printable(f"{name}.{move.slot} {verb} from {source} to {target}"))
    if wait and not dry_run:
        wait_until_converged(api, name, quiet=quiet)


def _hostnames(client: Client) -> dict[str, str]:
    names = {}
    for node in client.nodes():
        names[node.id] = node.hostname or node.id
    return names
