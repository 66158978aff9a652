"""The leader deletes what nobody needs any more."""

from __future__ import annotations

import asyncio
import dataclasses

import pytest
from support.samples.networks import network
from unit.store.conftest import MemoryLog

from manager.clock import Clock
from manager.process import task_reaper
from manager.process.task_reaper import TaskReaper
from swarm.errors import UnavailableError


async def test_a_removal_that_failed_is_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    """Also if nothing else changes in the cluster."""
    monkeypatch.setattr(task_reaper, "RETRY_SECONDS", 0.01)
    log = MemoryLog(1)
    (store,) = log.stores
    async with asyncio.timeout(20), asyncio.TaskGroup() as group:
        tasks = [group.create_task(store.run(log))]
        removed = dataclasses.replace(network(), pending_delete=True)
        await store.transact(lambda tx: tx.create(removed))
        log.failure = UnavailableError("most managers are down")
        tasks.append(group.create_task(TaskReaper(store, Clock()).run()))
        while removed.id in store.view.networks:  # noqa: ASYNC110  # the store has no signal for it
            await asyncio.sleep(0.01)
        assert log.failure is None
        for task in tasks:
            task.cancel()
