"""Explains conflicts with networks whose removal is still pending.

A removed network keeps its subnets and VNIs until its last tasks have ended.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from manager.store import View, holds_addresses, name_of, parse_subnet, vnis_of
from swarm.errors import ConflictError
from swarm.model import Network, NodeState, Task

MAX_NAMED: Final = 5
"""Maximum number of nodes listed in an error message."""


class RemovalPendingError(ConflictError):
    """Raised when a subnet or VNI still belongs to a network that is being removed.

    ``ends_by_itself`` is false if the removal is waiting for a node that is down.
    """

    def __init__(self, text: str, *, ends_by_itself: bool) -> None:
        super().__init__(text)
        self.ends_by_itself = ends_by_itself


def check_released(view: View, network: Network) -> None:
    """Raise RemovalPendingError if a removed network still has a subnet or VNI of this one."""
    for what, holder_id in _holders(view, network):
        holder = view.networks.require(holder_id)
        if not holder.pending_delete:
            continue
        tasks = list(filter(holds_addresses, view.tasks.by_network(holder_id)))
        remedy = explain_down_nodes(view, tasks)
        nodes = _list(_node_name(view, task.node_id) for task in tasks if task.node_id)
        location = f" on {nodes}" if nodes else ""
        advice = remedy or f"{location}: try again then"
        raise RemovalPendingError(
            f"{what} belongs to the removed network {name_of(holder)}"
            f" until its last tasks have stopped{advice}",
            ends_by_itself=not remedy,
        )


def explain_down_nodes(view: View, tasks: Iterable[Task]) -> str:
    """Return advice to append to an error if any of ``tasks`` is on a node that is down.

    The result is empty otherwise.
    """
    nodes = filter(None, (view.nodes.get(task.node_id) for task in tasks))
    down = {_node_name(view, node.id) for node in nodes if node.status.state is NodeState.DOWN}
    if not down:
        return ""
    if len(down) == 1:
        (name,) = down
        return (
            f", and node {name} is down: start it,"
            f" or run 'docker node rm {name}' if it will not return"
        )
    return (
        f", and nodes {_list(down)} are down: start them,"
        " or run 'docker node rm' for those that will not return"
    )


def _holders(view: View, network: Network) -> Iterator[tuple[str, str]]:
    """Yield each subnet and VNI of a network that is already taken, with its owner's ID."""
    configs = network.ipam.configs if network.ipam else ()
    for config in configs:
        if taken := view.subnets.overlap(parse_subnet(config.subnet), but=network.id):
            yield f"subnet {taken.subnet}", taken.owner
    for vni in vnis_of(network.driver_state):
        if holder := view.holder(("vni", vni)):
            yield f"VNI {vni}", holder


def _node_name(view: View, node_id: str) -> str:
    node = view.nodes.get(node_id)
    if node is None:
        return node_id
    return name_of(node) or node_id


def _list(names: Iterable[str]) -> str:
    ordered = sorted(set(names))
    more = len(ordered) - MAX_NAMED
    text = ", ".join(ordered[:MAX_NAMED])
    if more > 0:
        text += f" and {more} more"
    return text
