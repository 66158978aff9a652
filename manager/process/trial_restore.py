"""Restores a backup in memory, and says what it holds. The agent runs this as a subprocess.

Usage: ``python -m manager.process.trial_restore``. It reads a ``ClusterState`` from standard input,
and writes ``BackupContents`` to standard output, or an error to standard error. It opens neither a
file nor a socket.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterable

from manager.ca.certificates import sign_node_certificate
from manager.process.from_backup import continue_from, parse_backup
from manager.store import Store
from swarm.api.overswarm.v1.backup_pb2 import BackupContents, BackupNode
from swarm.contract import MANAGER_PORT
from swarm.errors import SwarmError
from swarm.identity.authority import new_key_and_csr
from swarm.identity.ids import new_id
from swarm.model import Config, Network, Node, NodeRole, Secret, Service
from swarm.net.sockets import join_address, split_target


def contents_of(data: bytes) -> BackupContents:
    """Return what a serialized ``ClusterState`` holds. Raise SwarmError if a restore would fail."""
    state = parse_backup(data)
    saved = continue_from(state)
    store = Store(clock_ns=time.time_ns)
    store.restore(saved.index, saved.snapshot)
    view = store.view
    cluster = view.clusters.only()
    _, csr = new_key_and_csr()
    sign_node_certificate(cluster, new_id(), NodeRole.MANAGER, csr, time.time_ns())
    ports = dict(map(split_target, state.managers))
    return BackupContents(
        cluster_id=cluster.id,
        created_at=state.created_at,
        autolock=cluster.spec.encryption_config.auto_lock_managers,
        nodes=[_describe(node, ports) for node in view.nodes.all()],
        networks=_names(view.networks.all()),
        services=_names(view.services.all()),
        secrets=_names(it for it in view.secrets.all() if not it.retired and not it.internal),
        configs=_names(it for it in view.configs.all() if not it.retired),
    )


def _describe(node: Node, ports: dict[str, int]) -> BackupNode:
    host = node.status.addr
    return BackupNode(
        name=node.hostname or node.id,
        is_manager=node.role is NodeRole.MANAGER,
        address=join_address(host, ports.get(host, MANAGER_PORT)) if host else "",
    )


def _names(objects: Iterable[Network | Service | Secret | Config]) -> list[str]:
    return sorted(item.spec.annotations.name for item in objects)


def main() -> int:
    try:
        contents = contents_of(sys.stdin.buffer.read())
    except SwarmError as error:
        sys.stderr.write(f"{error}\n")
        return 1
    sys.stdout.buffer.write(contents.SerializeToString())
    return 0


if __name__ == "__main__":
    sys.exit(main())
