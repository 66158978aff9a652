"""Starts a manager from a backup (``swarm restore``) or Docker's state (``swarm migrate``).

The new manager is the only one. The former managers may still be running, so they are demoted to
workers, as after ``swarm init --force-new-cluster``.
"""

from __future__ import annotations

import secrets
import time
from dataclasses import replace
from pathlib import Path

from google.protobuf.message import DecodeError

from manager.ca.certificates import sign_node_certificate
from manager.cluster.nodes import create_node, demote_lost_managers
from manager.cluster.restore import mark_unseen_nodes, skip_used_addresses, skip_used_key_times
from manager.config import ManagerConfig
from manager.replication import SavedState
from manager.store import Store, Transaction, begin_new_history
from swarm.api.overswarm.v1 import backup_pb2
from swarm.errors import HostError, WireError
from swarm.identity.certs import Identity
from swarm.model import NodeAvailability, NodeRole


def read_backup(path: Path) -> SavedState:
    """Read the state of a cluster from a backup.

    Raises:
        HostError: the backup cannot be read.
        WireError: the file does not contain a cluster's state.
    """
    try:
        return continue_from(parse_backup(path.read_bytes()))
    except OSError as error:
        raise HostError(f"cannot read {path}: {error.strerror}") from error


def parse_backup(data: bytes) -> backup_pb2.ClusterState:
    """Parse a decrypted backup, or raise WireError."""
    try:
        return backup_pb2.ClusterState.FromString(data)
    except DecodeError as error:
        raise WireError("the backup does not contain the state of a cluster") from error


def continue_from(state: backup_pb2.ClusterState) -> SavedState:
    """Return the state with which the restored cluster begins, or raise WireError."""
    store = Store(clock_ns=lambda: 0)
    store.restore(state.index, state.snapshot)
    clusters = store.view.clusters.all()
    if len(clusters) != 1:
        raise WireError("the backup does not contain a cluster")
    index, snapshot = state.index, state.snapshot
    if not state.node_id:  # otherwise this is a migration, whose state is current
        skip_used_addresses(store.view)
        index, snapshot = begin_new_history(index, store.snapshot(), time.time_ns())
    return SavedState(
        cluster_id=clusters[0].id, index=index, snapshot=snapshot, node_id=state.node_id
    )


def enter_restored_swarm(
    tx: Transaction, config: ManagerConfig, identity: Identity, *, csr: bytes
) -> bytes:
    """Add this manager to the restored cluster and demote the former managers.

    Returns the certificate chain (PEM) for its certificate request.
    """
    cluster = tx.clusters.require(identity.cluster_id)
    certificate = sign_node_certificate(cluster, identity.node_id, NodeRole.MANAGER, csr, tx.now)
    availability = NodeAvailability[config.availability.name]
    node = tx.nodes.get(identity.node_id)
    if node is None:
        create_node(tx, certificate, availability)
        mark_unseen_nodes(tx, identity.node_id)
        skip_used_key_times(tx, secrets.token_bytes)
    else:  # A migration: the state is current, and the node keeps its labels and addresses.
        spec = replace(node.spec, availability=availability)
        tx.update(replace(node, spec=spec, certificate=certificate))
    demote_lost_managers(tx, {identity.node_id})
    return certificate.certificate
