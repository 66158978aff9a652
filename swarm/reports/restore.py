"""The facts and advice about a restored swarm that managers, agents and commands share."""

from __future__ import annotations

from typing import Final

from swarm.contract import UNSEEN_LABEL
from swarm.model import Node

NOT_CONNECTED: Final = "it has not connected since the swarm was restored"

REJOIN: Final = "run 'swarm leave --force', and then join the swarm again"


def is_unseen(node: Node) -> bool:
    """Return whether a node is known from a backup, and has not connected since the restore."""
    engine = node.description.engine if node.description else None
    return engine is not None and UNSEEN_LABEL in engine.labels


def reconnect_command(manager: str) -> str:
    """Return the command that directs a node to the manager at ``host:port``."""
    return f"swarm node reconnect {manager}"
