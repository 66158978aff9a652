"""A new manager continues the state of a cluster from a backup."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from integration.manager.test_clients import spec
from support.store.manager_groups import names

from agent.member.backup import try_restore
from agent.member.live_swarm import refuse_if_running
from swarm.api import codec
from swarm.api.overswarm.v1 import (
    backup_pb2,
    backup_pb2_grpc,
    releases_pb2,
    releases_pb2_grpc,
    scheduler_pb2,
    scheduler_pb2_grpc,
)
from swarm.contract import BACKUP
from swarm.errors import InvalidArgumentError, PreconditionError, SwarmError
from swarm.scheduler import ClusterState, Lease, LeaseLostError, SchedulerClient
from swarm.settings.policy import STACK_LABEL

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


async def test_releases_survive_a_backup_and_restore(swarm, make_swarm, short_dir):
    async def read(manager):
        stub = releases_pb2_grpc.ReleasesStub(manager.local)
        listing = await stub.ListReleases(releases_pb2.ListReleasesRequest(project="shop"))
        content = await stub.GetRelease(releases_pb2.GetReleaseRequest(project="shop", number=2))
        return list(listing.releases), content

    web = spec("web")
    annotations = replace(web.annotations, labels={STACK_LABEL: "shop"})
    await client_of(swarm).create_service(replace(web, annotations=annotations))
    stub = releases_pb2_grpc.ReleasesStub(swarm.local)
    lock = {"project": "shop", "token": "t"}
    content = releases_pb2.ReleaseContent(services=[{"spec": codec.encode(spec("other"))}])
    await stub.LockProject(releases_pb2.LockProjectRequest(**lock, holder="a test"))
    await stub.BeginRelease(releases_pb2.BeginReleaseRequest(**lock, user="alice", content=content))
    outcome = releases_pb2.RELEASE_OUTCOME_SUCCEEDED
    await stub.EndRelease(releases_pb2.EndReleaseRequest(**lock, outcome=outcome))
    await stub.UnlockProject(releases_pb2.UnlockProjectRequest(**lock))
    releases, _ = await read(swarm)
    assert [release.user for release in releases] == ["", "alice"]

    backups = backup_pb2_grpc.BackupsStub(swarm.local)
    state = await backups.ExportState(backup_pb2.ExportStateRequest())
    restored = make_swarm(short_dir / "r")
    restored.settings = {"mode": "restore"}
    (restored.state_dir / BACKUP).write_bytes(state.SerializeToString())
    try:
        await restored.start()
        assert await read(restored) == (releases, content)
    finally:
        await restored.close()


async def test_a_trial_lists_a_backup_whose_restore_waits_for_the_end_of_its_manager(swarm):
    await swarm.network("web")
    state = await backup_pb2_grpc.BackupsStub(swarm.local).ExportState(
        backup_pb2.ExportStateRequest()
    )
    contents = await asyncio.to_thread(try_restore, state.SerializeToString())
    assert (contents.networks, contents.services) == (["ingress", "web"], [])
    (node,) = contents.nodes
    assert node.is_manager

    node.address = swarm.target
    with pytest.raises(PreconditionError, match=f"answers at {swarm.target}"):
        await refuse_if_running(contents)
    await refuse_if_running(backup_pb2.BackupContents(cluster_id="another", nodes=[node]))
    await swarm.stop()
    await refuse_if_running(contents)

    state.snapshot = state.snapshot[:-3]
    with pytest.raises(InvalidArgumentError, match="the backup cannot be restored: "):
        await asyncio.to_thread(try_restore, state.SerializeToString())


def client_of(manager):
    return SchedulerClient(["manager"], lambda _: manager.local)


async def assert_history_is_cut(client, lost, lease):
    """Check what a client remembers: ``lost`` is a service from the lost history."""
    cluster = ClusterState()
    stream = client.watch(since=lost.meta.version.index)
    while not cluster.version:
        cluster.apply(await anext(stream))
    await stream.aclose()
    web = cluster.service("web")
    assert lost.meta.version.index < web.meta.version.index <= cluster.version < 2**53
    assert web.spec.task.force_update == 0
    with pytest.raises(SwarmError, match="out of sequence"):
        await client.update_service(lost, lost.spec)
    with pytest.raises(LeaseLostError):
        await client.release(["none"], lease=lease)
    web = await redeploy(client, web)
    assert web.spec_version.index > lost.spec_version.index
    return web


async def redeploy(client, service):
    task = replace(service.spec.task, force_update=service.spec.task.force_update + 1)
    return await client.update_service(service, replace(service.spec, task=task))


async def prepare(manager):
    """Return a new service and a lease."""
    request = scheduler_pb2.AcquireLeaseRequest(name="web", duration_ns=600 * 10**9)
    answer = await scheduler_pb2_grpc.SchedulerStub(manager.local).AcquireLease(request)
    return await client_of(manager).create_service(spec("web")), codec.decode(Lease, answer.lease)


async def test_versions_advance_each_time_that_a_backup_is_restored(swarm, make_swarm, short_dir):
    web, lease = await prepare(swarm)
    stub = backup_pb2_grpc.BackupsStub(swarm.local)
    state = await stub.ExportState(backup_pb2.ExportStateRequest())
    web = await redeploy(client_of(swarm), web)
    for name in "ab":
        restored = make_swarm(short_dir / name)
        restored.settings = {"mode": "restore"}
        (restored.state_dir / BACKUP).write_bytes(state.SerializeToString())
        try:
            await restored.start()
            web = await assert_history_is_cut(client_of(restored), web, lease)
        finally:
            await restored.close()


@pytest.mark.parametrize("log_settings", ["raft"], indirect=True)
async def test_versions_advance_when_a_new_cluster_is_forced_from_an_old_state(swarm, short_dir):
    web, lease = await prepare(swarm)
    raft = swarm.state_dir / "raft"
    await swarm.stop()
    shutil.copytree(raft, short_dir / "behind")
    await swarm.start()
    web = await redeploy(client_of(swarm), web)
    await swarm.stop()
    shutil.rmtree(raft)
    shutil.copytree(short_dir / "behind", raft)
    swarm.settings = {**swarm.settings, "force_new_cluster": True}
    await swarm.start()
    await assert_history_is_cut(client_of(swarm), web, lease)
