"""A new manager continues the state of a cluster from a backup."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from support.store.manager_groups import names

from swarm.api.overswarm.v1 import backup_pb2, backup_pb2_grpc
from swarm.contract import BACKUP

pytestmark = pytest.mark.long


async def test_a_restored_cluster_has_a_log_of_its_own(
    swarm: Any, make_swarm: Callable[[Path], Any], short_dir: Path
) -> None:
    """In etcd, it may be beside the old one."""
    await swarm.network("web")
    stub = backup_pb2_grpc.BackupsStub(swarm.local)
    state = await stub.ExportState(backup_pb2.ExportStateRequest())
    await swarm.network("late")
    restored = make_swarm(short_dir / "r")
    backup = restored.state_dir / BACKUP
    restored.settings = {"mode": "restore"}
    try:
        for _ in range(2):  # as if the first start had ended before it deleted the backup
            backup.write_bytes(state.SerializeToString())
            await restored.start()
            assert not backup.exists()
            assert await names(restored) == {"ingress", "web"}
            await restored.stop()
    finally:
        await restored.close()
    assert "late" in await names(swarm)
