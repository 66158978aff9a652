"""The ``swarm node replace`` command."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

import click

from swarm.api.overswarm.v1.slots_pb2 import CheckMoveRequest, FollowSuccessorRequest
from swarm.client import Client
from swarm.errors import NotFoundError, PreconditionError
from swarm.model import Node, Service, SlotHome
from swarm.reports.restore import is_lost, replace_command
from swarm.scheduler.constraints import satisfies
from swarm.settings.compose import PINNED_NODE
from swarm.settings.local_data import is_sticky
from swarm.settings.pins import pin_of, with_moved_pin
from swarm.specs import placement_of, restart_policy_of
from swarm.util.lookup import lookup
from swarmctl.cli.parsing.completion import complete_nodes
from swarmctl.cli.parsing.options import flag, pass_client
from swarmctl.cli.printing.output import print_warning, printable
from swarmctl.cli.services.move_check import refuse_or_warn
from swarmctl.cli.services.move_data import data_objections, data_of
from swarmctl.text import listed


@click.command()
@click.argument("lost", shell_complete=complete_nodes)
@click.argument("successor", metavar="self|SUCCESSOR", shell_complete=complete_nodes)
@flag("-f, --force", "Move the services even if the successor would be refused")
@pass_client
def replace(client: Client, lost: str, successor: str, force: bool) -> None:
    """Let another node take the place of a lost one.

    The lost node's sticky replicas move there, and so do the services that 'swarm deploy' has
    pinned to it. Your own constraints stay as they are. This copies no data: first restore the
    volumes and the mounted directories on the successor. It is refused if one of those is missing
    or empty, if a replica cannot run there, or if another one writes to a volume or path of the
    same name there.
    """
    nodes = client.nodes()
    services = client.services()
    homes = client.cluster().slot_homes
    old = _find_lost(lost, nodes, services, homes)
    new = _find_successor(client.info().node_id if successor == "self" else successor, nodes)
    names = tied_to(old, services, homes)
    moving = [service for service in services if service.spec.annotations.name in names]
    sources: set[str] = set()
    for service in moving:
        key = service.spec.annotations.name, old
        own = [home for home in homes if (home.service, home.node_id) == key]
        has_run = bool(own) or not is_sticky(service.spec)
        for home in own or [SlotHome(slot=1)]:
            sources.update(data_of(service, home, new, has_run=has_run))
    question = CheckMoveRequest(lost_node_id=old, node_id=new.id)
    objections = list(client.slots.CheckMove(question).objections)
    remedies = [_remedy(moving, old, new)] if objections else []
    if lacks := data_objections(client, new, sources):
        objections += lacks
        remedies.append("restore the data there")
    refuse_or_warn(objections, " and ".join(remedies), force=force)
    removed = names.difference(service.spec.annotations.name for service in moving)
    if removed and not force:
        _leave_homes(removed, old, is_all=not moving)
        names -= removed
    for name in sorted(names):
        request = FollowSuccessorRequest(service=name, lost_node_id=old, successor_id=new.id)
        client.slots.FollowSuccessor(request)
        click.echo(printable(f"{name} moves to {new.hostname}"))
    if not names:
        click.echo(f"Nothing is pinned to {old}, and it is the home of no replica.")
    former = next((node for node in nodes if node.id == old), None)
    for service in services:
        for warning in _warnings(service, former or Node(id=old), new, names):
            print_warning(warning)
    if former is not None:
        click.echo(f"Next, remove the lost node: swarm node rm --force {old}")


def tied_to(node_id: str, services: Sequence[Service], homes: Sequence[SlotHome]) -> set[str]:
    """Return the names of the services that have a home or a pin on a node."""
    names = {home.service for home in homes if home.node_id == node_id}
    specs = [service.spec for service in services]
    return names | {spec.annotations.name for spec in specs if pin_of(spec) == node_id}


def _leave_homes(removed: Collection[str], old: str, *, is_all: bool) -> None:
    """Say that the homes of removed services stay. That is an error if nothing else moves."""
    text = (
        f"the data of removed services cannot be checked, so their homes stay ({listed(removed)}):"
        f" once you have restored it, run '{replace_command(old)} --force'"
    )
    if is_all:
        raise PreconditionError(text)
    print_warning(text)


def _remedy(moving: Sequence[Service], old: str, new: Node) -> str:
    """Say what to do if the managers object to a move."""
    tasks = (with_moved_pin(service.spec, old, new.id).task for service in moving)
    if all(satisfies(task.placement, new) for task in tasks):
        return "correct that or choose another successor"
    # A deployment is no help here, because it waits for the replicas that this command moves.
    return (
        "correct that ('swarm service update --constraint-rm' removes a constraint)"
        " or choose another successor"
    )


def _find_lost(
    name: str, nodes: Sequence[Node], services: Sequence[Service], homes: Sequence[SlotHome]
) -> str:
    """Return the ID of a lost node, which may have been removed already."""
    known = {pin_of(service.spec): "" for service in services}
    known |= {home.node_id: home.hostname for home in homes}
    known |= {node.id: node.hostname for node in nodes}
    present = {node.id for node in nodes if not is_lost(node)}
    candidates = [(key, known[key]) for key in sorted(known.keys() - present - {""})]
    entry = lookup("node", name, candidates, lambda entry: entry)
    if entry is None:
        raise NotFoundError(
            f"{name} is not a lost node: name one that is down in 'swarm node ls', or give"
            " a removed one by the ID in 'swarm service ps --no-trunc'"
        )
    return entry[0]


def _find_successor(name: str, nodes: Sequence[Node]) -> Node:
    present = [node for node in nodes if not is_lost(node)]
    node = lookup("node", name, present, lambda node: (node.id, node.hostname))
    if node is None:
        raise NotFoundError(f"no node {name} is up: see 'swarm node ls'")
    return node


def _warnings(service: Service, old: Node, new: Node, moved: Collection[str]) -> Iterator[str]:
    spec = service.spec
    name = spec.annotations.name
    # Stored data: an old pin has no label, and may be the user's own constraint.
    if pin_of(spec) == old.id and PINNED_NODE not in spec.annotations.labels:
        yield f"{name} is from an older release: if its Compose file names {old.id}, change it"
    if name in moved and spec.replicated and not restart_policy_of(spec.task).after_failure:
        yield f"{name} has the restart condition none: if it stays down, deploy it again"
    task = with_moved_pin(spec, old.id, new.id).task
    was_there = name in moved or (satisfies(task.placement, old) and old.description is not None)
    constraints = ", ".join(placement_of(task).constraints)
    if (was_there or old.id in constraints) and not satisfies(task.placement, new):
        yield (
            f"{name} cannot run on {new.hostname} with its constraints ({constraints}):"
            " change them, or give the node its labels"
        )
