"""The audit log: one line for each request that changes the cluster or runs a command in a task, with who sent it and from where.

It has names and ids, never the content of an object, which may be secret.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import structlog

from manager.rpc.access import Caller
from manager.store import Transaction, View

MAX_CHANGES: Final = 10
"""Objects named in a line. A scheduler may create a thousand tasks at once."""

log = structlog.get_logger("manager.audit")


def describe(tx: Transaction) -> list[str]:
    """Return the changes of a transaction as texts, such as ``update service web``."""
    texts = tx.describe(MAX_CHANGES)
    if tx.size > MAX_CHANGES:
        texts.append(f"and {tx.size - MAX_CHANGES} more")
    return texts


def record(caller: Caller, changes: Sequence[str], view: View) -> None:
    """Log what a call has changed."""
    identity = caller.peer.identity
    log.info(
        "audit",
        changes=changes,
        call=caller.call,
        name=_name(caller, view),
        id=identity.node_id if identity else "",
        role=identity.role.value if identity else "",
        address="local" if caller.local else caller.peer.address,
    )


def _name(caller: Caller, view: View) -> str:
    """Return the host name of the calling node, or the name of a client certificate."""
    identity = caller.peer.identity
    if identity is None:
        return ""
    node = view.nodes.get(identity.node_id)
    if node is not None and node.description is not None:
        return node.description.hostname
    clients = (each for cluster in view.clusters.all() for each in cluster.client_certificates)
    return next((each.name for each in clients if each.cn == identity.node_id), "")
