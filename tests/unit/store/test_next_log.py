"""The last entry of a log, after which the managers use another one."""

from __future__ import annotations

from dataclasses import replace

import pytest

from manager.replication import DroppedError
from manager.store import Store, state_for_next_log
from swarm.model import Cluster, LogMove, Network

from .conftest import Running


async def test_a_closed_log_takes_no_more_changes(running: Running) -> None:
    """All replicas hand over the same state, however much was rejected before they did."""
    async with running(2) as (store, log):
        other = log.stores[1]
        await store.transact(lambda tx: tx.create(Cluster(id="c")))
        await store.transact(lambda tx: tx.create(Network(id="n")))
        move = LogMove(access=b"secret")
        await store.transact(lambda tx: tx.update(replace(tx.clusters.only(), log_move=move)))
        state = state_for_next_log(other)
        with pytest.raises(DroppedError, match="moving to another log"):
            await store.transact(lambda tx: tx.create(Network(id="late")))
        assert state_for_next_log(store) == state_for_next_log(other) == state
        assert store.index < state.index  # or a watch would resume in the middle of the next log
    assert b"secret" not in state.snapshot
    restored = Store(clock_ns=lambda: 0)
    restored.restore(state.index, state.snapshot)
    assert restored.view.clusters.only().log_move is None
    assert restored.view.clusters.only().meta.version.index == state.index
    assert [each.id for each in restored.view.networks.all()] == ["n"]
