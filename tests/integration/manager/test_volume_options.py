"""The managers refuse a volume's driver and options if a node's engine would ignore them."""

import asyncio
import contextlib

import grpc
import pytest

from manager.cluster.homes import set_homes
from swarm.api.docker.swarmkit import control_pb2, specs_pb2
from swarm.api.docker.swarmkit.control_pb2_grpc import ControlStub
from swarm.api.overswarm.v1 import diagnostics_pb2 as pb
from swarm.api.overswarm.v1.diagnostics_pb2_grpc import DiagnosticsStub
from swarm.api.overswarm.v1.plans_pb2 import CheckPlanRequest
from swarm.api.overswarm.v1.plans_pb2_grpc import PlansStub
from swarm.contract import STACK_LABEL, STICKY_LABEL

OLD = {"type": "none", "o": "bind", "device": "/old"}
NEW = OLD | {"device": "/new"}
REFUSAL = "exists on w1 with another driver or other options"


def spec_of(options=None, *, driver="", source="data", stack=False, constraints=()):
    spec = specs_pb2.ServiceSpec(
        annotations={"name": "db", "labels": {STICKY_LABEL: "true"}}, replicated={"replicas": 0}
    )
    spec.task.container.image = "db"
    spec.task.placement.constraints.extend(constraints)
    mount = spec.task.container.mounts.add(type="MOUNT_TYPE_VOLUME", source=source, target="/data")
    mount.volume_options.driver_config.name = driver
    mount.volume_options.driver_config.options.update(options or {})
    if stack:
        mount.volume_options.labels[STACK_LABEL] = "shop"
    return spec


class Site:
    """A manager, and the worker w1, which answers with its ``volumes`` or its ``error``."""

    def __init__(self, swarm, node):
        self.swarm, self.node = swarm, node
        self.control = ControlStub(swarm.local)
        self.volumes = [pb.VolumeFacts(name="data", driver="local", options=OLD)]
        self.error = ""

    async def answer(self):
        stub = DiagnosticsStub(self.node.conn)
        async for message in stub.Listen(pb.ListenRequest()):
            volumes = [it for it in self.volumes if it.name in message.question.inventory.volumes]
            facts = pb.Facts(inventory={"volumes": volumes, "volumes_error": self.error})
            await stub.Answer(pb.AnswerRequest(id=message.id, facts=facts))

    async def submit(self, spec, **fields):
        """Create or update the service, and return the refusal, if any."""
        try:
            if service := self.swarm.view.services.find("db"):
                version = {"index": service.meta.version.index}
                request = control_pb2.UpdateServiceRequest(
                    service_id=service.id, service_version=version, spec=spec, **fields
                )
                await self.control.UpdateService(request)
            else:
                await self.control.CreateService(control_pb2.CreateServiceRequest(spec=spec))
        except grpc.aio.AioRpcError as error:
            return error.details()
        return ""


@pytest.fixture
async def site(swarm):
    node = await swarm.worker("w1", ours=True)
    session = await node.register()
    site = Site(swarm, node)
    answering = asyncio.create_task(site.answer())
    yield site
    answering.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await answering
    await session.close()


async def test_a_new_service_gets_the_options_that_it_asks_for(site):
    site.volumes.append(pb.VolumeFacts(name="db-1", driver="local"))
    for spec in spec_of(NEW), spec_of(driver="nas"), spec_of(NEW, source="{{.Service.Name}}-1"):
        assert REFUSAL in await site.submit(spec)
    plan = CheckPlanRequest(changes=[{"service": spec_of(NEW)}])
    (refusal,) = (await PlansStub(site.swarm.local).CheckPlan(plan)).refusals
    assert REFUSAL in refusal
    for spec in spec_of(), spec_of(OLD), spec_of(NEW, source="renamed"):
        assert await site.submit(spec) == ""


async def test_only_a_change_that_would_be_ignored_is_refused(site):
    assert await site.submit(spec_of(OLD, stack=True)) == ""
    assert REFUSAL in await site.submit(spec_of(NEW, stack=True))
    assert REFUSAL in await site.submit(spec_of(stack=True))
    assert await site.submit(spec_of(NEW, constraints=["node.hostname==w2"])) == ""
    assert await site.submit(spec_of(NEW)) == "", "the mismatch is older than this update"
    site.volumes[0].options.update(NEW | {"DEVICE": "from Podman"})
    assert await site.submit(spec_of()) == ""
    assert await site.submit(spec_of(NEW)) == ""
    site.volumes.clear()
    assert await site.submit(spec_of(OLD)) == ""
    site.volumes.append(pb.VolumeFacts(name="data", driver="local", options=OLD))
    assert REFUSAL in await site.submit(None, rollback="PREVIOUS")


async def test_a_silent_node_has_the_volume_if_the_service_has_run_there(site):
    site.error = "the engine is down"
    assert await site.submit(spec_of(NEW)) == ""
    assert await site.submit(spec_of(OLD)) == ""
    homes = {1: site.node.node_id}
    await site.swarm.manager.store.transact(
        lambda tx: set_homes(tx, tx.services.resolve("db"), homes)
    )
    assert REFUSAL in await site.submit(spec_of(NEW))


async def test_a_plugin_need_not_show_its_options(site):
    site.volumes = [pb.VolumeFacts(name="data", driver="nas:latest")]
    assert await site.submit(spec_of({"size": "1"}, driver="nas")) == ""
    assert REFUSAL in await site.submit(spec_of({"size": "2"}, driver="nas"))
