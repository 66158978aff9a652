"""Builds the initial state of the new log when the managers move between Raft and etcd."""

from __future__ import annotations

from manager.replication import SavedState
from manager.store.log_format import StoreSnapshot
from manager.store.store import Store
from manager.store.tables import TableId
from swarm.api import codec
from swarm.api.docker.swarmkit import objects_pb2
from swarm.api.overswarm.v1 import store_pb2
from swarm.errors import InvariantError


def state_for_next_log(store: Store) -> SavedState:
    """Return a snapshot of the store with the cluster's ``log_move`` marker removed.

    The result is identical on all managers that have applied the marker.
    """
    cluster = store.view.clusters.only()
    if cluster.log_move is None:
        raise InvariantError("the log is still in use")
    snapshot: store_pb2.StoreSnapshot = codec.encode(codec.loads(StoreSnapshot, store.snapshot()))
    snapshot.ClearField("receipts")  # Receipts differ between managers.
    index = cluster.meta.version.index + 1
    for record in snapshot.records:
        if TableId(record.table) is TableId.CLUSTER:
            stored = objects_pb2.Cluster.FromString(record.object)
            stored.ClearField("log_move")
            record.object = stored.SerializeToString(deterministic=True)
            record.version = index
    return SavedState(
        cluster_id=cluster.id,
        index=index,
        snapshot=snapshot.SerializeToString(deterministic=True),
    )
