"""A manager's memory for removed services is bounded, regardless of their number and size."""

from __future__ import annotations

import asyncio
import gc
import tracemalloc
from typing import Any

import pytest

from swarm.api.docker.swarmkit import control_pb2, specs_pb2

MIB = 1024 * 1024
SERVICES, SPEC_BYTES = 80, 200_000


@pytest.fixture
def log_settings() -> dict[str, str]:
    """One kind of log is enough."""
    return {}


async def deploy_and_remove(swarm: Any, name: str) -> None:
    spec = specs_pb2.ServiceSpec(annotations={"name": name}, replicated={"replicas": 1})
    spec.task.container.image = "app"
    spec.task.container.env.append(f"{name}={'x' * SPEC_BYTES}")
    created = await swarm.control.CreateService(control_pb2.CreateServiceRequest(spec=spec))
    service_id = created.service.id
    await swarm.until(lambda: swarm.view.tasks.by_service(service_id))
    await swarm.control.ListServices(control_pb2.ListServicesRequest())
    await swarm.control.ListTasks(control_pb2.ListTasksRequest())
    await swarm.control.RemoveService(control_pb2.RemoveServiceRequest(service_id=service_id))
    await swarm.until(lambda: not swarm.view.tasks.by_service(service_id))


@pytest.mark.long
async def test_large_specs_of_removed_services_do_not_add_up(swarm, monkeypatch) -> None:
    monkeypatch.setattr("swarm.util.caching.MAX_CACHED_BYTES", MIB)
    monkeypatch.setattr("swarm.api.codec._MAX_SHARED", 4)
    monkeypatch.setattr("manager.store.watch.HISTORY_BYTES", 2 * MIB)
    monkeypatch.setattr("manager.raft.log.MAX_TRAILING_BYTES", MIB)
    await swarm.use_scheduler()
    tracemalloc.start()
    try:
        for first in range(0, SERVICES, 5):
            await asyncio.gather(*(deploy_and_remove(swarm, f"s{first + n}") for n in range(5)))
        gc.collect()
        kept, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert kept < SERVICES * SPEC_BYTES, "as much as one copy of each spec"
