"""Every RPC with every kind of caller, over real TLS."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import patch

import grpc
import grpc.aio
import pytest
from grpc_health.v1 import health_pb2 as grpc_health_pb2
from grpc_reflection.v1alpha import reflection_pb2

from manager.ca.certificates import signing_ca
from manager.raft import RaftTransport
from manager.rpc.access import access_of
from swarm.api.docker.swarmkit import (
    ca_pb2,
    control_pb2,
    control_pb2_grpc,
    dispatcher_pb2,
    dispatcher_pb2_grpc,
    health_pb2,
    logbroker_pb2,
    membership_pb2,
    resource_pb2,
    specs_pb2,
    types_pb2,
)
from swarm.api.overswarm.v1 import (
    exec_pb2,
    plans_pb2,
    projects_pb2,
    rollouts_pb2,
    scheduler_pb2,
    scheduler_pb2_grpc,
    slots_pb2,
)
from swarm.contract import DENIAL_KEY
from swarm.identity.authority import new_key_and_csr, new_root
from swarm.identity.certs import ROOT_NAME, Credentials, Role
from swarm.identity.keystore import KeyStore
from swarm.model import Task
from swarm.net.dialer import TlsDialer
from swarm.net.tls import RAFT_PROTOCOL

SERVICES = [
    service
    for file in (
        ca_pb2,
        control_pb2,
        dispatcher_pb2,
        health_pb2,
        logbroker_pb2,
        membership_pb2,
        resource_pb2,
        exec_pb2,
        rollouts_pb2,
        scheduler_pb2,
        plans_pb2,
        projects_pb2,
        slots_pb2,
        grpc_health_pb2,
        reflection_pb2,
    )
    for service in file.DESCRIPTOR.services_by_name.values()
]

# The protocol's own table, independent of what the contracts declare.
ANYONE = {
    "none",
    "foreign organisation",
    "removed",
    "worker",
    "manager",
    "scheduler",
    "deployer",
    "revoked scheduler",
}
SCHEDULERS = {"scheduler", "deployer", "manager"}
DEPLOYERS = {"deployer", "manager"}
TABLE = {
    "CA/GetRootCACertificate": ANYONE,
    "CA/GetUnlockKey": {"manager"},
    "NodeCA/*": ANYONE,
    "Dispatcher/*": {"worker", "manager"},
    "ResourceAllocator/*": {"worker", "manager"},
    "LogBroker/*": {"worker", "manager"},
    "Logs/*": {"manager"},
    "RaftMembership/*": {"manager"},
    "Health/*": {"manager"},
    "Control/GetNode": SCHEDULERS,
    "Control/ListNodes": SCHEDULERS,
    "Control/GetTask": SCHEDULERS,
    "Control/ListTasks": SCHEDULERS,
    "Control/GetNetwork": SCHEDULERS,
    "Control/ListNetworks": SCHEDULERS,
    "Control/GetService": SCHEDULERS,
    "Control/ListServices": SCHEDULERS,
    "Control/ListServiceStatuses": SCHEDULERS,
    "Control/CreateService": DEPLOYERS,
    "Control/UpdateService": DEPLOYERS,
    "Control/RemoveService": DEPLOYERS,
    "Control/*": {"manager"},
    "Exec/Run": DEPLOYERS,
    "Exec/RunOneOff": DEPLOYERS,
    "Exec/*": {"worker", "manager"},
    "Scheduler/*": SCHEDULERS,
    "ClientCertificates/RenewClientCertificate": {"scheduler", "deployer"},
    "ClientCertificates/*": {"manager"},
    "Rollouts/ListRollouts": SCHEDULERS,
    "Releases/*": {"manager"},
    "Rollouts/*": {"manager"},
    "Plans/*": {"manager"},
    "Projects/*": {"manager"},
    "Slots/*": {"manager"},
    "grpc.health.v1.Health/*": {"worker", "scheduler", "deployer", "manager"},
    "grpc.reflection.v1alpha.ServerReflection/*": {"worker", "scheduler", "deployer", "manager"},
}


def allowed(path: str) -> set[str]:
    name = path.removeprefix("/")
    for package in ("docker.swarmkit.v1.", "overswarm.v1."):
        name = name.removeprefix(package)
    return TABLE.get(name) or TABLE[f"{name.partition('/')[0]}/*"]


def certificate(
    swarm: Any,
    *,
    cluster: str,
    node: str,
    root: Any = None,
    role: Role = Role.WORKER,
    age: int = 0,
) -> Credentials:
    """Issue a certificate, by default signed by the cluster's root."""
    own = signing_ca(swarm.cluster)
    key, csr = new_key_and_csr()
    cert = (root or own).issue(
        csr,
        node_id=node,
        cluster_id=cluster,
        role=role,
        now=datetime.now(UTC) - timedelta(seconds=age),
    )
    return Credentials(root_pem=own.cert_pem, cert_pem=cert, key_pem=key)


async def call(
    channel: grpc.aio.Channel, method: Any, metadata: Any = (), *, is_allowed: bool = False
) -> str:
    """Make one call with an empty request; return its status name."""
    path = f"/{method.containing_service.full_name}/{method.name}"
    is_quiet = is_allowed and method.name.startswith("Listen")  # until a client wants something
    try:
        if method.server_streaming:
            timeout = 1 if is_quiet else 10
            stream = channel.unary_stream(path)(b"", metadata=metadata, timeout=timeout)
            await stream.read()
            stream.cancel()
        elif method.client_streaming:
            await channel.stream_unary(path)(iter([b""]), metadata=metadata, timeout=10)
        else:
            await channel.unary_unary(path)(b"", metadata=metadata, timeout=10)
    except grpc.aio.AioRpcError as error:
        if not is_quiet or error.code() is not grpc.StatusCode.DEADLINE_EXCEEDED:
            return str(error.code().name)
    return "OK"


async def test_every_rpc_accepts_exactly_the_callers_of_the_protocol(swarm: Any) -> None:
    engine = await swarm.worker()
    removed = await swarm.worker("gone")
    await swarm.control.RemoveNode(
        control_pb2.RemoveNodeRequest(node_id=removed.node_id, force=True)
    )
    manager = KeyStore(swarm.state_dir / "certificates").load()
    assert manager is not None
    root = Credentials(root_pem=manager.root_pem)
    callers = {
        "none": root,
        "worker": engine.credentials,
        "manager": manager,
        "foreign organisation": certificate(swarm, cluster="other", node="n"),
        "removed": removed.credentials,
        "scheduler": certificate(
            swarm, cluster=swarm.cluster.id, node="robot", role=Role.SCHEDULER
        ),
        "deployer": certificate(swarm, cluster=swarm.cluster.id, node="robot2", role=Role.DEPLOYER),
        "revoked scheduler": certificate(
            swarm, cluster=swarm.cluster.id, node=removed.node_id, role=Role.SCHEDULER
        ),
    }
    wrong = []
    for name, credentials in callers.items():
        server_name = ROOT_NAME if name == "none" else "swarm-manager"
        channel = engine.channel(credentials, server_name=server_name)
        for service in SERVICES:
            for method in service.methods:
                path = f"/{service.full_name}/{method.name}"
                code = await call(channel, method, is_allowed=name in allowed(path))
                denied = code == "PERMISSION_DENIED"
                broken = code in {"UNAVAILABLE", "INTERNAL", "DEADLINE_EXCEEDED", "UNKNOWN"}
                if broken or denied is (name in allowed(path)):
                    wrong.append((name, path, code))
    assert wrong == []


async def test_a_demoted_manager_can_neither_read_the_unlock_key_nor_write_to_the_log(
    swarm: Any,
) -> None:
    """The node keeps its certificate.

    The log accepts a certificate that is newer than the store's state, because the store may lag
    behind.
    """
    engine = await swarm.worker()
    key = ca_pb2.DESCRIPTOR.services_by_name["CA"].methods_by_name["GetUnlockKey"]
    for age in (120, 0):
        stolen = certificate(
            swarm, cluster=swarm.cluster.id, node=engine.node_id, role=Role.MANAGER, age=age
        )
        channel = engine.channel(stolen)
        assert await call(channel, key) == "PERMISSION_DENIED"
        with patch.object(RaftTransport, "receive", autospec=True, return_value=False) as receive:
            connection = await engine.dialer(stolen).connect(swarm.target, RAFT_PROTOCOL)
            connection.expect_nothing()
            connection.write(bytes(4))  # An empty message, after which Raft closes the stream.
            await connection.closed
        assert receive.called is (age == 0)


async def test_schedulers_never_see_passwords_of_registries(swarm: Any) -> None:
    """They place tasks, and the nodes pull the images."""
    spec = specs_pb2.ServiceSpec(annotations=types_pb2.Annotations(name="web"))
    spec.task.container.image = "registry.example/web"
    spec.task.container.pull_options.registry_auth = "cGFzc3dvcmQ="
    spec.replicated.replicas = 1
    made = await swarm.control.CreateService(control_pb2.CreateServiceRequest(spec=spec))
    update = control_pb2.UpdateServiceRequest(
        service_id=made.service.id, service_version=made.service.meta.version, spec=spec
    )
    update.spec.task.force_update = 1  # so that there is a previous spec
    await swarm.control.UpdateService(update)
    stored = swarm.view.services.require(made.service.id)
    task = Task(id="t1", service_id=stored.id, spec=stored.spec.task)
    await swarm.manager.store.transact(lambda tx: tx.create(task))
    engine = await swarm.worker()
    for role, visible in ((Role.SCHEDULER, False), (Role.DEPLOYER, True)):
        robot = certificate(swarm, cluster=swarm.cluster.id, node="robot", role=role)
        channel = engine.channel(robot)
        control = control_pb2_grpc.ControlStub(channel)
        watch = scheduler_pb2_grpc.SchedulerStub(channel).Watch(scheduler_pb2.WatchRequest())
        for answer in (
            await control.GetService(control_pb2.GetServiceRequest(service_id=made.service.id)),
            await control.ListServices(control_pb2.ListServicesRequest()),
            await control.GetTask(control_pb2.GetTaskRequest(task_id=task.id)),
            await control.ListTasks(control_pb2.ListTasksRequest()),
            await watch.read(),
        ):
            assert b"registry.example" in answer.SerializeToString()
            assert (b"cGFzc3dvcmQ=" in answer.SerializeToString()) is visible, answer
        watch.cancel()


async def test_certificates_of_another_ca_fail_in_the_tls_handshake(swarm: Any) -> None:
    engine = swarm.engine()
    foreign = certificate(
        swarm, cluster=swarm.cluster.id, node="n", root=new_root(datetime.now(UTC))
    )
    channel = engine.channel(foreign)
    for service in SERVICES:
        assert await call(channel, service.methods[0]) == "UNAVAILABLE"
    dialer: TlsDialer = engine._dialers[-1][0]
    assert "does not accept this node's certificate" in str(dialer.last_error(swarm.target))


async def test_a_removed_node_is_disconnected_at_once(swarm: Any) -> None:
    engine = await swarm.worker()
    session = await engine.register()
    await swarm.control.RemoveNode(
        control_pb2.RemoveNodeRequest(node_id=engine.node_id, force=True)
    )
    await session.session.until(lambda j: j.end)
    with pytest.raises(grpc.aio.AioRpcError) as refusal:
        await engine.register(session.id)
    assert refusal.value.code() is grpc.StatusCode.PERMISSION_DENIED
    assert (DENIAL_KEY, "removed-node") in tuple(refusal.value.trailing_metadata())


async def test_a_node_that_is_not_in_the_store_is_told_so(swarm: Any) -> None:
    engine = await swarm.worker()
    await swarm.manager.store.transact(lambda tx: tx.delete(tx.nodes.require(engine.node_id)))
    with pytest.raises(grpc.aio.AioRpcError) as refusal:
        await engine.register()
    assert (DENIAL_KEY, "unknown-node") in tuple(refusal.value.trailing_metadata())


async def test_a_removed_node_can_join_again_as_another_node(swarm: Any) -> None:
    engine = await swarm.worker()
    old = engine.node_id
    await swarm.control.RemoveNode(control_pb2.RemoveNodeRequest(node_id=old, force=True))
    await engine.join(swarm.worker_token)
    assert engine.node_id != old


class TestForwarding:
    """Only managers may add the original caller to a call."""

    async def test_a_worker_cannot_pretend_to_forward(self, swarm: Any) -> None:
        engine = await swarm.worker()
        metadata = (
            ("forwarded_cert", "true"),
            ("forwarded_cert_cn", "somebody"),
            ("forwarded_cert_org", swarm.cluster.id),
            ("forwarded_cert_ou", "swarm-manager"),
        )
        channel = engine.connect()
        for service in SERVICES:
            for method in service.methods:
                assert await call(channel, method, metadata) == "PERMISSION_DENIED"

    async def test_forwarded_calls_have_the_rights_of_the_original_caller(self, swarm: Any) -> None:
        engine = await swarm.worker()
        manager = KeyStore(Path(swarm.state_dir) / "certificates").load()
        channel = engine.channel(manager)
        list_nodes = control_pb2.DESCRIPTOR.services_by_name["Control"].methods_by_name["ListNodes"]
        heartbeat = dispatcher_pb2.DESCRIPTOR.services_by_name["Dispatcher"].methods_by_name[
            "Heartbeat"
        ]
        issue = ca_pb2.DESCRIPTOR.services_by_name["NodeCA"].methods_by_name["IssueNodeCertificate"]

        def forwarded(role: str, org: str, node: str) -> Any:
            return (
                ("forwarded_cert", "true"),
                ("forwarded_cert_cn", node),
                ("forwarded_cert_org", org),
                ("forwarded_cert_ou", role),
                ("remote_addr", "192.0.2.9:1234"),
            )

        org = swarm.cluster.id
        assert await call(channel, list_nodes) == "OK"
        worker = forwarded("swarm-worker", org, engine.node_id)
        assert await call(channel, list_nodes, worker) == "PERMISSION_DENIED"
        assert await call(channel, heartbeat, worker) == "NOT_FOUND"
        stranger = forwarded("", "", "")
        assert await call(channel, heartbeat, stranger) == "PERMISSION_DENIED"
        assert await call(channel, issue, stranger) == "INVALID_ARGUMENT"
        foreign = forwarded("swarm-manager", "other", "n")
        assert await call(channel, list_nodes, foreign) == "PERMISSION_DENIED"

    async def test_the_forwarded_address_is_the_nodes(self, swarm: Any) -> None:
        engine = await swarm.worker()
        manager = KeyStore(Path(swarm.state_dir) / "certificates").load()
        stub = dispatcher_pb2_grpc.DispatcherStub(engine.channel(manager))
        metadata = (
            ("forwarded_cert", "true"),
            ("forwarded_cert_cn", engine.node_id),
            ("forwarded_cert_org", swarm.cluster.id),
            ("forwarded_cert_ou", "swarm-worker"),
            ("remote_addr", "192.0.2.9:1234"),
        )
        stream = stub.Session(
            dispatcher_pb2.SessionRequest(description=engine.description()), metadata=metadata
        )
        assert (await stream.read()).node.id == engine.node_id
        assert swarm.view.nodes.require(engine.node_id).status.addr == "192.0.2.9"
        stream.cancel()


def test_the_access_rules_match_the_protocol() -> None:
    ours = [each for each in SERVICES if not each.full_name.startswith("grpc.")]
    for method in (method for service in ours for method in service.methods):
        access = access_of(method)
        wanted = allowed(f"/{method.containing_service.full_name}/{method.name}")
        if "none" in wanted:
            assert access.open
        else:
            assert {role.value.removeprefix("swarm-") for role in access.roles} == wanted
