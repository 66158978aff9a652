"""The audit log of requests that change the cluster or run a command in a task.

Each line records who sent a request and from where. It contains names and IDs but never an object's
content, which may be secret.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import structlog

from manager.rpc.access import Caller
from manager.store import Transaction, View
from swarm.identity.certs import Role
from swarm.identity.origin import Origin, User

MAX_CHANGES: Final = 10
"""Maximum number of objects listed in one audit line.

A scheduler may create a thousand tasks at once.
"""

log = structlog.get_logger("manager.audit")


def describe(tx: Transaction) -> list[str]:
    """Describe each change in a transaction with a string such as ``update service web``."""
    descriptions = tx.describe(MAX_CHANGES)
    if tx.size > MAX_CHANGES:
        descriptions.append(f"and {tx.size - MAX_CHANGES} more")
    return descriptions


def record(caller: Caller, changes: Sequence[str], view: View) -> None:
    """Write an audit line with the caller and the changes that it made."""
    identity = caller.peer.identity
    direct = Origin(
        name=_name(caller, view),
        id=identity.node_id if identity else "",
        role=identity.role.value if identity else "",
        address="local" if caller.local else caller.peer.address,
    )
    fields = direct._asdict()
    may_vouch = identity is not None and identity.role is Role.MANAGER
    if may_vouch and (remote := Origin.from_metadata(caller.metadata)):
        fields = remote._asdict() | {"via": direct.name}
    elif may_vouch and (user := User.from_metadata(caller.metadata)):
        fields["user"] = user.name
    log.info("audit", changes=changes, call=caller.call, **fields)


def _name(caller: Caller, view: View) -> str:
    """Return the host name of the calling node, or the name of a client certificate."""
    identity = caller.peer.identity
    if identity is None:
        return ""
    node = view.nodes.get(identity.node_id)
    if node is not None and node.description is not None:
        return node.description.hostname
    for cluster in view.clusters.all():
        for certificate in cluster.client_certificates:
            if certificate.cn == identity.node_id:
                return certificate.name
    return ""
