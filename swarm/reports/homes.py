"""Assesses the availability of a sticky slot's home, the node that holds its data.

This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from swarm.model import Node, NodeAvailability, NodeState, SlotHome
from swarm.reports.restore import is_lost, replace_command


class HomeStatus(NamedTuple):
    """The availability of the node that holds a sticky slot's data.

    Attributes:
        problem: a phrase about the node, such as ``is down``. Empty if the node is available.
        successor: the ID of a node that has joined under the lost node's name. Only the user knows
            whether it has the same disk.
        advice: instructions for starting the slot while the node is unavailable.
    """

    hostname: str
    problem: str
    successor: str
    advice: str


def status_of(home: SlotHome, nodes: Collection[Node], *, is_stored: bool = True) -> HomeStatus:
    """Return the status of a sticky slot's home node, given all nodes of the cluster."""
    node = next((node for node in nodes if node.id == home.node_id), None)
    known_name = node.hostname if node else home.hostname
    hostname = known_name or home.node_id
    release = f"swarm service release {home.service}.{home.slot}"
    if is_lost(node):
        joined_at = (node.meta.created_at or 0) if node else 0
        namesakes = []
        for other in nodes:
            is_newer = (other.meta.created_at or 0) >= joined_at
            is_up = not is_lost(other)
            if other.hostname == hostname and is_newer and is_up:
                namesakes.append(other.id)
        if len(namesakes) == 1:
            command = replace_command(home.node_id, namesakes[0])
            if not is_stored:  # The slot's first task was only starting there.
                command = f"{release} --to {namesakes[0]}"
            advice = f"if it still has its volumes, run '{command}'"
            return HomeStatus(hostname, "has joined again as a new node", namesakes[0], advice)
    advice = (
        f"'{release}' starts it elsewhere without the data; add --to NODE if that node has a copy"
    )
    return HomeStatus(hostname, _problem(node), "", advice)


def _problem(node: Node | None) -> str:
    if node is None:
        return "was removed"
    if node.status.state is not NodeState.READY:
        return "is down" if node.status.state is NodeState.DOWN else "is not ready"
    if node.spec.availability is not NodeAvailability.ACTIVE:
        return "is drained" if node.spec.availability is NodeAvailability.DRAIN else "is paused"
    return ""
