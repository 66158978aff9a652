"""The facts and advice about a restored swarm that managers, agents and commands share."""

from __future__ import annotations

from typing import Final

from swarm.contract import UNSEEN_LABEL
from swarm.model import Node, NodeState

NOT_CONNECTED: Final = "it has not connected since the swarm was restored"

REJOIN: Final = "run 'swarm leave --force', and then join the swarm again"


def is_unseen(node: Node) -> bool:
    """Return whether a node is known from a backup, and has not connected since the restore."""
    engine = node.description.engine if node.description else None
    return engine is not None and UNSEEN_LABEL in engine.labels


def is_lost(node: Node | None) -> bool:
    """Return whether a node was removed, is down, or is known only from a backup."""
    return node is None or node.status.state is NodeState.DOWN or is_unseen(node)


def replace_command(lost: str, successor: str = "") -> str:
    """Return the command that gives a lost node's pins and homes to another node."""
    return f"swarm node replace {lost} {successor or 'NODE'}"


def reconnect_command(manager: str) -> str:
    """Return the command that directs a node to the manager at ``host:port``."""
    return f"swarm node reconnect {manager}"
