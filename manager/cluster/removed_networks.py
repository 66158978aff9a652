"""Frees what a removed network still holds, and explains conflicts with it until then.

A removed network keeps its subnets until its last tasks on connected nodes have ended. Tasks on
absent nodes give up their addresses instead, because nobody knows when those nodes will return.

The VNIs stay reserved for as long as any task may run. They are what separates such a task from a
new network with the same subnet.

The task reaper calls :func:`detach_task` and :func:`finish_removal`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Final

from manager.store import Transaction, View, holds_addresses, name_of, parse_subnet, vnis_of
from swarm.errors import ConflictError
from swarm.model import Network, Task
from swarm.presence import meaning_of

MAX_NAMED: Final = 5
"""Maximum number of nodes listed in an error message."""


class RemovalPendingError(ConflictError):
    """Raised when a subnet or VNI still belongs to a network that is being removed.

    ``ends_by_itself`` is false if the removal is waiting for a node that is down.
    """

    def __init__(self, text: str, *, ends_by_itself: bool) -> None:
        super().__init__(text)
        self.ends_by_itself = ends_by_itself


def is_on_absent_node(view: View, task: Task) -> bool:
    """Return whether a task is on a node that cannot be relied on to stop it now."""
    return bool(task.node_id) and not meaning_of(view.nodes.get(task.node_id)).takes_orders


def tasks_to_detach(view: View, network_id: str) -> list[str]:
    """Return the IDs of the tasks that a removed network must not wait for."""
    attached = _attached_tasks(view, network_id)
    return [task.id for task in attached if is_on_absent_node(view, task)]


def detach_task(tx: Transaction, task_id: str, *, network_id: str) -> None:
    """Take a task's addresses on a removed network away from it.

    A service's task remains, so that its successors still wait for its volumes and host ports when
    its node returns, and its addresses on other networks are not reused.
    """
    task = tx.tasks.get(task_id)
    if task is None:
        return
    if task.spec.attachment is not None:
        tx.delete(task)
    else:
        kept = tuple(own for own in task.networks if own.network.id != network_id)
        tx.update(replace(task, networks=kept))


def can_advance(view: View, network: Network) -> bool:
    """Return whether :func:`finish_removal` would change a removed network."""
    if not _live_tasks(view, network.id):
        return True
    return bool(view.pools(network.id)) and not _attached_tasks(view, network.id)


def finish_removal(tx: Transaction, network_id: str) -> None:
    """Delete a removed network if its last task has ended, or else free its unused subnets."""
    network = tx.networks.get(network_id)
    if network is None or not can_advance(tx, network):
        return
    for task in tx.tasks.by_network(network_id):
        if not holds_addresses(task):
            tx.delete(task)
    for node in tx.nodes.by_network(network_id):
        kept = tuple(own for own in node.attachments if own.network.id != network_id)
        tx.update(replace(node, attachments=kept))
    if not tx.tasks.by_network(network_id):
        tx.delete(network)
    elif network.ipam is not None:
        tx.update(replace(network, ipam=replace(network.ipam, configs=())))


def check_released(view: View, network: Network) -> None:
    """Raise RemovalPendingError if a removed network still has a subnet or VNI of this one."""
    for vni in vnis_of(network.driver_state):
        if holder := _if_removed(view, view.holder(("vni", vni))):
            tasks = _live_tasks(view, holder.id)
            raise _pending(view, f"VNI {vni}", holder, tasks, explain_down_nodes(view, tasks))
    for subnet, holder_id in _overlaps(view, network):
        if holder := _if_removed(view, holder_id):
            raise _pending(view, f"subnet {subnet}", holder, _attached_tasks(view, holder.id))


def explain_down_nodes(view: View, tasks: Iterable[Task]) -> str:
    """Return advice to append to an error if any of ``tasks`` is on a node that is down.

    The result is empty otherwise.
    """
    nodes = filter(None, (view.nodes.get(task.node_id) for task in tasks))
    down = {_node_name(view, node.id) for node in nodes if not meaning_of(node).runs_tasks}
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


def _live_tasks(view: View, network_id: str) -> list[Task]:
    """Return the tasks that may still run on a network, including the detached ones."""
    return list(filter(holds_addresses, view.tasks.by_network(network_id)))


def _attached_tasks(view: View, network_id: str) -> list[Task]:
    """Return the tasks that hold addresses on a network."""
    return [
        task
        for task in _live_tasks(view, network_id)
        if any(own.network.id == network_id for own in task.networks)
    ]


def _if_removed(view: View, network_id: str | None) -> Network | None:
    network = view.networks.get(network_id or "")
    return network if network is not None and network.pending_delete else None


def _overlaps(view: View, network: Network) -> Iterator[tuple[str, str]]:
    """Yield each subnet of another network that overlaps this one, with its owner's ID."""
    configs = network.ipam.configs if network.ipam else ()
    for config in configs:
        if taken := view.subnets.overlap(parse_subnet(config.subnet), but=network.id):
            yield str(taken.subnet), taken.owner


def _pending(
    view: View, what: str, holder: Network, tasks: Iterable[Task], remedy: str = ""
) -> RemovalPendingError:
    nodes = _list(_node_name(view, task.node_id) for task in tasks if task.node_id)
    location = f" on {nodes}" if nodes else ""
    advice = remedy or f"{location}: try again then"
    return RemovalPendingError(
        f"{what} belongs to the removed network {name_of(holder)}"
        f" until its last tasks have stopped{advice}",
        ends_by_itself=not remedy,
    )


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
