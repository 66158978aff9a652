"""Reverts the nodes to the network keys in Docker's files, in preparation for an undo.

Our managers have rotated the keys every 12 hours since the takeover.
"""

from __future__ import annotations

import time
import zlib
from typing import Final

import grpc

from swarm.api.docker.swarmkit import objects_pb2
from swarm.api.overswarm.v1 import backup_pb2, migration_pb2, migration_pb2_grpc, store_pb2
from swarm.contract import KEYS_PER_SUBSYSTEM, MANAGER_SOCKET
from swarm.errors import error_of
from swarm.net import grpc_options
from swarm.net.grpc_errors import explain
from swarmctl.migrate.host import Host

CALL_TIMEOUT: Final = 15.0
STEP_SECONDS: Final = 10.0
"""Pause between key changes, so that every node has a key before it is used."""


def rewind_keys(host: Host, state: bytes) -> None:
    """Rotate the network keys backwards until they are compatible with Docker's saved keys.

    ``state`` is the converter's output. To keep the keys off the daemon's socket, this uses the
    manager's own socket, which only root can open.
    """
    snapshot = backup_pb2.ClusterState.FromString(zlib.decompress(state)).snapshot
    records = store_pb2.StoreSnapshot.FromString(snapshot).records
    record = next(stored for stored in records if stored.table == store_pb2.STORE_TABLE_CLUSTER)
    keys = objects_pb2.Cluster.FromString(record.object).network_bootstrap_keys
    request = migration_pb2.RewindKeysRequest(keys=keys)
    target = f"unix:{host.run_dir / MANAGER_SOCKET}"
    with grpc.insecure_channel(target, options=grpc_options.client()) as channel:
        stub = migration_pb2_grpc.NodeMoveStub(channel)
        for _ in range(KEYS_PER_SUBSYSTEM):
            try:
                if not stub.RewindKeys(request, timeout=CALL_TIMEOUT).changed:
                    return
            except grpc.RpcError as error:
                raise error_of(error.code().name, explain(error, "the manager")) from error
            host.progress.step("Undoing a rotation of the network keys")
            time.sleep(STEP_SECONDS)
