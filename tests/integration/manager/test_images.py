"""Real managers store, copy, serve and remove images. A small server exports the archives."""

from __future__ import annotations

import asyncio
import gzip
import io
import random
import shutil
import tarfile
import time
from contextlib import suppress
from dataclasses import replace

import grpc.aio
import pytest
from aiohttp import web
from support.docker.image_stores import config_of, layer, write_archive
from support.store.manager_groups import Group, status
from support.waiting import until

from agent.member.manager_client import ManagerClient
from manager.clock import Clock
from manager.releases import history
from manager.replication import RemovedError
from swarm.api import codec
from swarm.api.docker.swarmkit import control_pb2, types_pb2
from swarm.api.overswarm.v1 import images_pb2 as pb
from swarm.api.overswarm.v1 import releases_pb2
from swarm.api.overswarm.v1.images_pb2_grpc import ImagesStub, ImageTransferStub
from swarm.errors import HostError, NotFoundError, PreconditionError
from swarm.images import blobs
from swarm.images.blobs import BlobDirectory
from swarm.images.download import Download
from swarm.images.reference import DISCARD_LABEL, RETENTION_SECONDS, parse
from swarm.model import NodeDescription, NodeRole, Task, TaskState, TaskStatus
from swarm.settings.policy import STACK_LABEL
from swarmctl.diagnose.health.cluster_facts import ClusterFacts
from swarmctl.diagnose.health.images import judge_images

BASE = layer("base", random.Random(1).randbytes(3 * blobs.CHUNK_BYTES))


@pytest.fixture
def log_settings(monkeypatch):
    monkeypatch.setattr("manager.images.replicator.SYNC_SECONDS", (0.2, 0.2))
    return {}


@pytest.fixture
async def group(short_dir, make_swarm):
    group = Group(short_dir, make_swarm)
    yield group
    await group.close()


async def push(swarm, version="1", *, incomplete=False, cut=None, **request):
    """Push an image. containerd exports only the manifest of an ``incomplete`` one."""
    layers = [BASE, layer("version", version.encode())]
    config = config_of(layers)
    path = swarm.run_dir / "image.tar"
    write_archive(path, "web:latest", config, layers)
    if incomplete:
        with tarfile.open(path) as archive:
            entry = archive.getmember("manifest.json")
            manifest = io.BytesIO(archive.extractfile(entry).read())
        with tarfile.open(path, "w") as archive:
            archive.addfile(entry, manifest)

    async def answer(request):
        if request.path.endswith("/json"):
            return web.json_response({"Id": f"sha256:{'0' * 64 if incomplete else config.digest}"})
        return web.Response(body=path.read_bytes()[:cut])

    runner = web.ServerRunner(web.Server(answer))
    await runner.setup()
    await web.UnixSite(runner, str(swarm.run_dir / "docker.sock")).start()
    try:
        call = ImagesStub(swarm.local).PushImage(pb.PushImageRequest(**{"image": "web", **request}))
        return [message async for message in call][-1]
    finally:
        await runner.cleanup()


def files(swarm):
    return {path.name for path in swarm.state_dir.glob("images/blobs/*")}


async def await_copies(swarm, expected):
    async with asyncio.timeout(60):
        while True:
            with suppress(grpc.aio.AioRpcError):  # during an election
                response = await ImagesStub(swarm.local).ListImages(pb.ListImagesRequest())
                if {image.reference: len(image.managers) for image in response.images} == expected:
                    return
            await asyncio.sleep(0.05)


async def use(swarm, reference, **labels):
    """Create or update the service ``web``."""
    task = {"container": {"image": reference}}
    spec = {"annotations": {"name": "web", "labels": labels}, "task": task, "replicated": {}}
    if service := swarm.view.services.find("web"):
        request = control_pb2.UpdateServiceRequest(service_id=service.id, spec=spec)
        request.service_version.index = service.meta.version.index
        await swarm.control.UpdateService(request)
    else:
        await swarm.control.CreateService(control_pb2.CreateServiceRequest(spec=spec))


async def lock(swarm, project):
    request = releases_pb2.LockProjectRequest(project=project, token="t", holder="a test")
    await swarm.manager.store.transact(lambda tx: history.lock_project(tx, request))


async def release(swarm, version, outcome=releases_pb2.RELEASE_OUTCOME_SUCCEEDED):
    """Deploy an image as the project ``shop``, and return its reference."""
    await lock(swarm, "shop")
    reference = (await push(swarm, version, project="shop")).reference
    content = {"services": [{"spec": {"task": {"container": {"image": reference}}}}]}
    begin = releases_pb2.BeginReleaseRequest(project="shop", token="t", content=content)
    await swarm.manager.store.transact(lambda tx: history.begin_release(tx, begin))
    await use(swarm, reference, **{STACK_LABEL: "shop"})
    end = releases_pb2.EndReleaseRequest(project="shop", token="t", outcome=outcome)
    await swarm.manager.store.transact(lambda tx: history.end_release(tx, end))
    return reference


async def free(swarm, project="shop"):
    """Free a project's old images, and return those that engines should keep."""
    return set(
        (await ImagesStub(swarm.local).FreeImages(pb.FreeImagesRequest(project=project))).kept
    )


async def worker_with_task(swarm, reference):
    worker = await swarm.worker()
    await use(swarm, reference)
    service = swarm.view.services.find("web")
    task = Task(
        id="t" * 25,
        service_id=service.id,
        node_id=worker.node_id,
        spec=service.spec.task,
        desired_state=TaskState.RUNNING,
        status=TaskStatus(state=TaskState.ASSIGNED),
    )
    await swarm.manager.store.transact(lambda tx: tx.create(task))
    return worker


def download_for(worker, reference, *managers):
    targets = [manager.target for manager in managers]
    directory = BlobDirectory(worker.directory / "blobs")
    dialer = worker.dialer(worker.credentials)
    return Download(dialer, lambda: targets, parse(reference), directory, preferred=targets[0])


async def test_a_worker_reads_only_the_images_of_its_tasks(swarm, code_of):
    own = (await push(swarm, "1")).reference
    other = (await push(swarm, "2")).reference
    channel = (await worker_with_task(swarm, own)).connect()
    stub = ImageTransferStub(channel)
    assert len((await stub.GetImage(pb.ImageRequest(reference=own))).layers) == 2
    digest = parse(other).digest
    for call in (
        stub.GetImage(pb.ImageRequest(reference=other)),
        stub.ReadBlob(pb.ReadBlobRequest(reference=other, digest=digest)).read(),
        stub.ExchangeRecords(pb.ImageRecords()),
        stub.CopyImage(pb.ImageRecord(reference=own)).read(),
        ImagesStub(channel).PushImage(pb.PushImageRequest(image="web")).read(),
        ImagesStub(channel).ListImages(pb.ListImagesRequest()),
        ImagesStub(channel).RemoveImage(pb.ImageRequest(reference=other)),
        ImagesStub(channel).FreeImages(pb.FreeImagesRequest(project="shop")),
    ):
        assert (await code_of(call))[0] == "PERMISSION_DENIED"
    foreign_blob = stub.ReadBlob(pb.ReadBlobRequest(reference=own, digest=digest))
    assert (await code_of(foreign_blob.read()))[0] == "NOT_FOUND"


async def test_an_interrupted_download_resumes(swarm):
    reference = (await push(swarm)).reference
    worker = await worker_with_task(swarm, reference)
    positions = []

    def interrupt(done, _total):
        positions.append(done)
        raise RuntimeError

    with pytest.raises(RuntimeError):
        await download_for(worker, reference, swarm).fetch(interrupt)
    download = download_for(worker, reference, swarm)
    record = await download.fetch(lambda done, _: positions.append(done))
    assert positions[:2] == [blobs.CHUNK_BYTES, 2 * blobs.CHUNK_BYTES]
    stored = download.blobs.path(record.layers[0].digest).read_bytes()
    assert gzip.decompress(stored) == BASE.content


async def test_a_push_that_fails_or_is_a_dry_run_stores_no_image(swarm, code_of, monkeypatch):
    planned = (await push(swarm, dry_run=True)).reference
    assert "stopped exporting" in (await code_of(push(swarm, cut=100_000)))[1]
    assert "not a valid image name" in (await code_of(push(swarm, name="Web:1")))[1]
    assert "not the name or ID" in (await code_of(push(swarm, image="a b")))[1]
    with monkeypatch.context() as patch:
        free = blobs.RESERVED_BYTES + 1000
        disk = shutil.disk_usage("/")._replace(total=1 << 40, free=free)
        patch.setattr(shutil, "disk_usage", lambda _: disk)
        assert "not enough space" in (await code_of(push(swarm)))[1]
    assert files(swarm) == set()
    assert "is incomplete: remove the" in (await code_of(push(swarm, incomplete=True)))[1]
    assert "is not a platform" in (await code_of(push(swarm, platform="linux/")))[1]
    assert "with --platform linux/s390x" in (await code_of(push(swarm, platform="s390x")))[1]
    await await_copies(swarm, {})

    assert (await push(swarm)).reference == planned
    assert (await push(swarm, incomplete=True)).reference == planned  # now the manager has it
    await push(swarm, "2")
    assert len(files(swarm)) == 5


async def test_an_image_that_no_manager_has_is_reported(swarm):
    reference = (await push(swarm, dry_run=True)).reference
    worker = await worker_with_task(swarm, reference)
    await await_copies(swarm, {reference: 0})
    with pytest.raises(NotFoundError, match="swarm image push"):
        await download_for(worker, reference, swarm).fetch_config()


async def test_a_project_keeps_the_images_of_three_good_releases_and_the_latest(swarm):
    good = [await release(swarm, version) for version in "1234"]
    await push(swarm, "interrupted", project="shop")
    failed = [
        await release(swarm, version, releases_pb2.RELEASE_OUTCOME_FAILED) for version in "567"
    ]
    kept = {*good[1:], *failed[1:]}  # the last but one is the service's previous spec
    assert await free(swarm) == kept
    await await_copies(swarm, dict.fromkeys(kept, 1))
    assert len(files(swarm)) == 1 + 2 * len(kept)


async def test_a_project_frees_no_image_that_others_have_pushed_and_may_need(swarm):
    kept = set()
    for number, projects in enumerate([[""], ["", "shop"], ["shop", ""], ["blog"]]):
        for project in projects:
            kept.add((await push(swarm, str(number), project=project)).reference)
    await lock(swarm, "wiki")
    await push(swarm, "shared", project="wiki")
    shared = (await push(swarm, "shared", project="shop")).reference
    assert await free(swarm) == kept | {shared}
    await swarm.manager.store.transact(lambda tx: history.unlock_project(tx, "wiki", "t"))
    assert await free(swarm) == kept
    await push(swarm, "shared", project="shop")
    assert await free(swarm) == kept


async def test_a_user_may_remove_an_image_that_only_a_release_keeps(swarm):
    first, *later = [await release(swarm, version) for version in "123"]
    stub = ImagesStub(swarm.local)
    listing = {
        item.reference: item for item in (await stub.ListImages(pb.ListImagesRequest())).images
    }
    assert (listing[first].services, listing[first].projects) == ([], ["shop"])
    assert (await stub.RemoveImage(pb.ImageRequest(reference=first))).projects == ["shop"]
    await await_copies(swarm, dict.fromkeys(later, 1))
    assert await free(swarm) == set(later)


@pytest.mark.long
async def test_the_images_of_releases_do_not_expire_and_stay_on_nodes_if_lost(stopped_swarm):
    swarm = stopped_swarm
    offset = 0
    swarm.clock = Clock(wall=lambda: time.time_ns() + offset)
    await swarm.start()
    references = [await release(swarm, version) for version in "1234"]
    offset = (RETENTION_SECONDS + 1) * 10**9
    await await_copies(swarm, dict.fromkeys(references[1:], 1))
    await swarm.stop()
    shutil.rmtree(swarm.state_dir / "images")
    await swarm.start()
    await await_copies(swarm, dict.fromkeys(references[2:], 0))
    tags = pb.ImageTags(tags=[parse(reference).local_tag for reference in references])
    assert (await ImageTransferStub(swarm.local).FindObsolete(tags)).tags == tags.tags[:1]


@pytest.mark.long
async def test_every_manager_knows_who_has_pushed_an_image(group):
    first = await group.found()
    second = await group.add()
    await push(first, "1", project="shop")
    await push(first, "2", project="shop")
    by_hand = (await push(first, "2")).reference
    assert await free(second) == {by_hand}
    assert len(files(first)) == 3


@pytest.mark.long
@pytest.mark.parametrize("has_space", [True, False])
async def test_a_demotion_copies_the_images_of_releases_if_it_can(group, monkeypatch, has_space):
    monkeypatch.setattr("manager.images.replicator.SYNC_SECONDS", (3600, 3600))
    first = await group.found()
    reference = await release(first, "1")
    for image in ("nginx:1", "nginx:2"):
        await use(first, image, **{STACK_LABEL: "shop"})
    second = await group.add()
    node = node_of(first, first)
    if not has_space:
        monkeypatch.setattr(BlobDirectory, "require_space", refuse_space)
    await demote(first, node)
    await await_demotion(second, node, first)
    assert (parse(reference).digest in files(second)) == has_space


@pytest.mark.long
async def test_only_images_outside_the_current_and_previous_spec_expire(stopped_swarm):
    swarm = stopped_swarm
    offset = 0
    swarm.clock = Clock(wall=lambda: time.time_ns() + offset)
    await swarm.start()
    references = [(await push(swarm, version)).reference for version in "123"]
    for reference in references:
        await use(swarm, reference)
    tags = pb.ImageTags(tags=[parse(reference).local_tag for reference in references])
    stub = ImageTransferStub(swarm.local)
    assert (await stub.FindObsolete(tags)).tags == []
    offset = (RETENTION_SECONDS + 1) * 10**9
    await await_copies(swarm, dict.fromkeys(references[1:], 1))
    await until(lambda: len(files(swarm)) == 5)
    assert (await stub.FindObsolete(tags)).tags == tags.tags[:1]


@pytest.mark.long
async def test_managers_catch_up_on_pushes_and_removals(group):
    first = await group.found()
    old = (await push(first, "1")).reference
    second = await group.add()
    third = await group.add()
    await await_copies(first, {old: 3})

    await third.stop()
    new = await push(first, "2")
    assert parse(new.reference).digest in files(second)
    (warning,) = new.warnings
    assert "has no copy yet" in warning
    await ImagesStub(second.local).RemoveImage(pb.ImageRequest(reference=old))
    await third.start()
    await await_copies(third, {new.reference: 3})
    await until(lambda: len(files(third)) == 3)

    await push(third, "1")
    await await_copies(first, {old: 3, new.reference: 3})
    worker = await worker_with_task(group.leader(), old)
    await third.stop()
    await download_for(worker, old, third, second).fetch(lambda *_: None)


@pytest.mark.long
async def test_a_damaged_copy_is_avoided_and_replaced(group):
    first = await group.found()
    second = await group.add()
    reference = (await push(first)).reference
    path = max(first.state_dir.glob("images/blobs/*"), key=lambda path: path.stat().st_size)
    content = path.read_bytes()
    path.write_bytes(content[::-1])
    worker = await worker_with_task(group.leader(), reference)
    download = download_for(worker, reference, first, second)
    await download.fetch(lambda *_: None)
    assert download.blobs.path(path.name).read_bytes() == content
    await until(lambda: path.exists() and path.read_bytes() == content)


async def sole_holder(group, monkeypatch):
    """Return a leader that has the only copy of an image in use, a new manager, and the image."""
    monkeypatch.setattr("manager.images.replicator.SYNC_SECONDS", (3600, 3600))
    first = await group.found()
    reference = (await push(first)).reference
    await use(first, reference)
    return first, await group.add(), reference


def node_of(swarm, manager):
    return swarm.view.nodes.require(status(manager).members[status(manager).id].node_id)


def demote(swarm, node, **labels):
    spec = codec.encode(node.spec)
    spec.desired_role = types_pb2.NODE_ROLE_WORKER
    spec.annotations.labels.update(labels)
    request = control_pb2.UpdateNodeRequest(node_id=node.id, spec=spec)
    request.node_version.index = swarm.view.nodes.require(node.id).meta.version.index
    return swarm.control.UpdateNode(request)


async def await_demotion(swarm, node, demoted=None):
    if demoted is not None:
        assert isinstance(await demoted.failure(), RemovedError)
    await until(lambda: swarm.view.nodes.require(node.id).role is NodeRole.WORKER)


async def findings(swarm):
    """Return what the doctor says about the images."""
    listing = await ImagesStub(swarm.local).ListImages(pb.ListImagesRequest())
    facts = ClusterFacts(
        nodes={node.id: node for node in swarm.view.nodes},
        services={service.id: service for service in swarm.view.services},
        now=0,
    )
    return "\n".join(f"{check.status}: {check.text}" for check in judge_images(listing, facts))


@pytest.mark.long
@pytest.mark.parametrize("leads", [True, False])
async def test_a_demotion_copies_the_only_copy_first(group, monkeypatch, leads):
    first, second, reference = await sole_holder(group, monkeypatch)
    node = node_of(first, first)
    if not leads:
        await first.manager.replication.transfer_leadership()
        await until(lambda: status(second).leader_id == status(second).id)
    assert "is on only 1 of 2 managers" in await findings(second)
    await demote(first, node)
    assert parse(reference).digest in files(second)
    await await_demotion(second, node, first)
    assert await findings(second) == "ok: every manager has the images that services use"


@pytest.mark.long
async def test_a_manager_that_leaves_copies_the_only_copy_first(group, monkeypatch):
    first, second, reference = await sole_holder(group, monkeypatch)
    client = ManagerClient(first.run_dir, status=None)
    node_id = node_of(first, first).id
    with monkeypatch.context() as patch:
        patch.setattr(BlobDirectory, "require_space", refuse_space)
        with pytest.raises(PreconditionError, match="the only copy of image web"):
            await client.check_leave(node_id, majority=True)
    await client.check_leave(node_id, majority=True)
    assert parse(reference).digest in files(second)


@pytest.mark.long
async def test_a_demotion_that_would_lose_an_image_must_be_forced(group, monkeypatch, code_of):
    first, second, _ = await sole_holder(group, monkeypatch)
    node = node_of(first, first)
    monkeypatch.setattr(BlobDirectory, "require_space", refuse_space)
    code, text = await code_of(demote(first, node))
    assert code == "FAILED_PRECONDITION"
    assert "the only copy of image web" in text
    assert "the disk is full" in text
    await demote(first, node, **{DISCARD_LABEL: "true"})
    await await_demotion(second, node, first)
    assert DISCARD_LABEL not in second.view.nodes.require(node.id).spec.annotations.labels
    assert (await findings(second)).startswith("failed: no reachable manager has image web")


@pytest.mark.long
async def test_a_report_of_the_node_does_not_skip_that_check(group, monkeypatch, code_of):
    first, _, _ = await sole_holder(group, monkeypatch)
    seen = node_of(first, first)
    monkeypatch.setattr(BlobDirectory, "require_space", refuse_space)
    reported = replace(seen, description=NodeDescription(hostname="renamed"))
    await first.manager.store.transact(lambda tx: tx.update(reported))
    request = control_pb2.UpdateNodeRequest(
        node_id=seen.id,
        node_version=codec.encode(seen.meta.version),
        spec=codec.encode(replace(seen.spec, desired_role=NodeRole.WORKER)),
    )
    _, text = await code_of(first.control.UpdateNode(request))
    assert "the only copy of image web" in text


def refuse_space(*_):
    raise HostError("the disk is full")


@pytest.mark.long
@pytest.mark.parametrize("is_forced", [False, True])
async def test_a_slow_copy_delays_the_demotion(group, monkeypatch, code_of, is_forced):
    first, second, reference = await sole_holder(group, monkeypatch)
    node = node_of(first, first)
    may_copy, fetch = asyncio.Event(), Download.fetch

    async def slow_fetch(download, progress):
        await may_copy.wait()
        return await fetch(download, progress)

    monkeypatch.setattr(Download, "fetch", slow_fetch)
    monkeypatch.setattr("manager.rpc.control.EVACUATION_SECONDS", 0.1)
    await demote(first, node)
    with monkeypatch.context() as patch:
        patch.setattr("manager.rpc.control.DEMOTION_SECONDS", 1)
        removal = first.control.RemoveNode(control_pb2.RemoveNodeRequest(node_id=node.id))
        assert "is still being demoted" in (await code_of(removal))[1]
    assert "waits until another manager has a copy" in await findings(first)
    if is_forced:
        await second.control.RemoveNode(control_pb2.RemoveNodeRequest(node_id=node.id, force=True))
        await until(lambda: node.id not in second.view.nodes)
        assert isinstance(await first.failure(), RemovedError)
    else:
        may_copy.set()
        await await_demotion(second, node, first)
    assert (parse(reference).digest in files(second)) != is_forced


@pytest.mark.long
async def test_a_dead_manager_is_demoted_without_its_images(group, monkeypatch):
    first, second, _ = await sole_holder(group, monkeypatch)
    await group.add()
    node = node_of(first, first)
    await first.stop()
    await until(lambda: any(status(other).leader_id == status(other).id for other in group.running))
    await demote(group.leader(), node)
    await await_demotion(second, node)
