"""The audit log of a real manager."""

from __future__ import annotations

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
import structlog.testing

from manager.rpc.access import Caller
from manager.rpc.audit import MAX_CHANGES, record
from swarm.api.docker.swarmkit import control_pb2, specs_pb2, types_pb2
from swarm.api.overswarm.v1 import scheduler_pb2, scheduler_pb2_grpc
from swarm.identity.certs import Identity, PeerIdentity, Role
from swarm.identity.origin import MAX_FIELD, USER_KEY, Origin, User


@pytest.fixture
def lines() -> Iterator[list[Any]]:
    with structlog.testing.capture_logs() as logs:
        yield logs


def audited(lines: list[Any]) -> list[Any]:
    return [each for each in lines if each["event"] == "audit"]


async def test_every_change_is_logged_with_who_made_it(swarm: Any, lines: list[Any]) -> None:
    engine = await swarm.worker("w1")
    await engine.register()
    lines.clear()
    await swarm.network("blue", options={"encrypted": "s3cret"})
    await engine.attach("blue")
    created, attached = audited(lines)
    assert created["call"] == "CreateNetwork"
    assert created["changes"] == ["create network blue"]
    assert created["address"] == "local"
    assert (attached["call"], attached["name"]) == ("AttachNetwork", "w1")
    assert (attached["id"], attached["role"]) == (engine.node_id, "swarm-worker")
    assert attached["address"].startswith("127.0.0.1:")
    assert "s3cret" not in str(lines)


async def test_reads_refused_calls_and_repetitions_are_not_logged(
    swarm: Any, lines: list[Any], code_of: Any
) -> None:
    request = control_pb2.CreateNetworkRequest()
    request.spec.annotations.name = "blue"
    for _ in range(2):
        await swarm.control.CreateNetwork(request, metadata=(("request-id", "r"),))
    await swarm.control.ListNetworks(control_pb2.ListNetworksRequest())
    await code_of(swarm.control.CreateNetwork(request))  # the name is taken
    assert [each["call"] for each in audited(lines)] == ["CreateNetwork"]


async def test_many_changes_have_one_short_line(swarm: Any, lines: list[Any]) -> None:
    engine = await swarm.worker()
    await engine.register()
    spec = specs_pb2.ServiceSpec(annotations=types_pb2.Annotations(name="web"))
    spec.task.container.image = "nginx:1"
    spec.replicated.replicas = 0
    web = (await swarm.control.CreateService(control_pb2.CreateServiceRequest(spec=spec))).service
    placements = [
        scheduler_pb2.TaskPlacement(node_id=engine.node_id, service_id=web.id, slot=slot + 1)
        for slot in range(100)
    ]
    request = scheduler_pb2.CreateTasksRequest(placements=placements)
    lines.clear()
    await scheduler_pb2_grpc.SchedulerStub(swarm.local).CreateTasks(request)
    (line,) = audited(lines)
    assert line["changes"][0].startswith("create task web.1.")
    assert line["changes"][MAX_CHANGES:] == ["and 90 more"]


@pytest.mark.parametrize(("role", "name"), [(Role.MANAGER, "Büro, ci"), (Role.DEPLOYER, "")])
def test_only_a_manager_may_name_another_client(lines, role, name):
    peer = PeerIdentity(
        address="192.0.2.1:1", identity=Identity(node_id="a", cluster_id="c", role=role)
    )
    origin = Origin("Büro, ci", "", "operator", "192.0.2.9:9")
    view = SimpleNamespace(nodes={}, clusters=SimpleNamespace(all=tuple))
    record(Caller.of(peer, [origin.to_metadata()]), [], view)
    assert [line["name"] for line in audited(lines)] == [name]


def audit_line(lines, role, *metadata):
    identity = Identity(node_id="a", cluster_id="c", role=role)
    view = SimpleNamespace(nodes={}, clusters=SimpleNamespace(all=tuple))
    record(Caller.of(PeerIdentity(address="192.0.2.1:1", identity=identity), metadata), [], view)
    return audited(lines)[-1]


@pytest.mark.parametrize("role", Role)
def test_only_a_manager_may_name_a_user(lines, role):
    name = "deploy (jörg, $(id)\n@2001:db8::1)"
    anonymous = audit_line(lines, role)
    added = {"user": name} if role is Role.MANAGER else {}
    assert "user" not in anonymous
    assert audit_line(lines, role, User(name).to_metadata()) == anonymous | added


def test_a_client_of_the_tls_port_has_no_user(lines):
    origin = Origin("ci", "", "operator", "192.0.2.9:9")
    line = audit_line(lines, Role.MANAGER, origin.to_metadata(), User("ann").to_metadata())
    assert "user" not in line


def test_a_long_name_is_truncated(lines):
    name = "a" * 2 * MAX_FIELD
    assert User(name).to_metadata() == (USER_KEY, name[:MAX_FIELD])
    assert audit_line(lines, Role.MANAGER, (USER_KEY, name))["user"] == name[:MAX_FIELD]
