"""Every RPC of a manager, called by whoever may call it with the fewest rights.

The request reaches the real handler, the store, and the duties of the leader. They share an event
loop in virtual time. An error that nobody expects ends a real manager, and as the next one reads
the same state, the whole cluster.
"""

from __future__ import annotations

import functools
import random
from collections.abc import AsyncIterator, Coroutine
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any, Final
from unittest.mock import patch

from google.protobuf import message_factory
from google.protobuf.descriptor import MethodDescriptor
from support.managers.clock import VirtualClock
from support.managers.loop import VirtualLoop

from fuzz.source import Source, encode
from manager.ca.certificates import sign_node_certificate
from manager.ca.reconciler import reconcile_root_ca
from manager.clock import Clock
from manager.cluster import service_spec
from manager.cluster.networks import create_network
from manager.cluster.nodes import create_node
from manager.cluster.services import create_service
from manager.config import ManagerConfig
from manager.dispatcher.dispatcher import Dispatcher
from manager.dispatcher.sessions import RATE_WINDOW
from manager.process.new_swarm import create_swarm
from manager.process.task_reaper import TaskReaper
from manager.rpc.access import Access, Caller, access_of
from manager.rpc.diagnostics import Diagnostics
from manager.rpc.one_off import OneOffJobs
from manager.rpc.requests import StoreClient
from manager.rpc.server import RpcService
from manager.rpc.services import manager_services
from manager.scheduler import scheduler
from manager.scheduler.scheduler import Scheduler
from manager.store import Store, Transaction
from swarm.api import codec
from swarm.api.docker.swarmkit import (
    control_pb2,
    dispatcher_pb2,
    resource_pb2,
    specs_pb2,
    types_pb2,
)
from swarm.api.overswarm.v1 import scheduler_pb2
from swarm.contract import AGENT_VERSION_LABEL, RUNTIME_PLUGIN
from swarm.docker.convert import to_text
from swarm.errors import InvariantError, SwarmError
from swarm.identity.authority import new_key_and_csr, new_root
from swarm.identity.certs import Identity, PeerIdentity, Role
from swarm.model import (
    Annotations,
    EngineDescription,
    NetworkAttachmentConfig,
    NetworkSpec,
    NodeAvailability,
    NodeDescription,
    NodeRole,
    PluginDescription,
    ReplicatedService,
    ServiceSpec,
    TaskSpec,
)
from swarm.release import version
from swarmctl.engineapi.specs.objects import network_json

NOW: Final = 1_700_000_000_000_000_000
MANAGER, WORKER, OTHER, NETWORK, SERVICE = (f"{name:0<25}" for name in ("m", "w", "o", "n", "s"))
TEXTS: Final = (WORKER, OTHER, MANAGER, NETWORK, SERVICE, "net", "web")
"""What a caller can know."""

ROLES: Final = (Role.WORKER, Role.SCHEDULER, Role.DEPLOYER, Role.MANAGER)
"""Those with the fewest rights first."""

MAX_REPLICAS: Final = 20
"""More tasks take longer, but reach no new code."""

ANSWER_MS: Final = 2000
"""How long a call may take."""

REACTION_MS: Final = 5000
"""How long the leader's duties have to react to it."""


class _Log:
    """A log without other managers: what is proposed is committed."""

    def __init__(self, store: Store) -> None:
        self._store = store
        member = SimpleNamespace(raft_id=1, node_id=MANAGER, addr="192.0.2.1:2377", learner=False)
        self.status = SimpleNamespace(id=1, leader_id=1, members={1: member}, active={1}, outage="")
        self.access = b""

    async def propose(self, data: bytes) -> Any:
        return self._store.apply(self._store.index + 1, data)

    async def read_barrier(self) -> int:
        return self._store.index

    async def settled(self) -> None:
        """Everything is applied."""

    def quorum(self, managers: int) -> int:
        return managers // 2 + 1

    async def transfer_leadership(self) -> int:
        raise SwarmError("there is no other manager")

    async def add_member(self, **_: Any) -> None:
        """Accept."""

    async def update_member(self, **_: Any) -> None:
        """Accept."""

    async def remove(self, _: int) -> None:
        """Accept."""


class Manager:
    """A leader with two workers, a network and a service."""

    def __init__(self) -> None:
        self.clock = VirtualClock()
        self.loop: Any = VirtualLoop(self.clock)  # type: ignore[abstract]  # has all that is needed here
        self.store = Store(clock_ns=self._time)
        clock = Clock(wall=self._time, monotonic=self._time)
        log: Any = _Log(self.store)
        self.duties = [self.loop.spawn(self.store.run(log))]
        self.wait(self._found())
        client = StoreClient(store=self.store, read_barrier=log.read_barrier)
        dispatcher = Dispatcher(self.store, dict, clock, random.Random(1))
        duties = (
            dispatcher.run,
            TaskReaper(self.store, clock).run,
            lambda: reconcile_root_ca(self.store, clock),
            Scheduler(self.store, clock).run,
        )
        self.duties += [self.loop.spawn(duty()) for duty in duties]
        diagnostics = Diagnostics(client, stalled=dict)
        services = manager_services(
            client,
            replication=log,
            dispatcher=dispatcher,
            diagnostics=diagnostics,
            clock=clock,
            root=b"",
            managers=dict,
            has_leader=lambda: True,
            check_health=_accept,
            apply_autolock=_accept,
            evacuate=_accept,
            prepare_log=_accept,
            one_off_jobs=OneOffJobs(client, diagnostics),
        )
        self.methods = [
            (each, method)
            for each in services
            if each.handler is not None and not each.descriptor.full_name.startswith("grpc.")
            for method in each.descriptor.methods
        ]
        self._dispatcher = dispatcher
        self._streams: dict[str, Any] = {}
        self.sessions = dict.fromkeys((WORKER, OTHER), "")
        # The scheduler places the tasks. They get ids that callers know.
        with patch.object(scheduler, "new_id", iter(TEXTS).__next__):
            self._keep_sessions()
            self.clock.run(1000)
        self._saved = self.store.index, self.store.snapshot()

    def _time(self) -> int:
        return NOW + self.clock.now * 1_000_000

    async def _found(self) -> None:
        root, (_, csr) = new_root(datetime.fromtimestamp(NOW / 1e9, UTC)), new_key_and_csr()
        config = ManagerConfig(advertise_addr="192.0.2.1:2377")
        identity = Identity(node_id=MANAGER, cluster_id="c", role=Role.MANAGER)

        def build(tx: Transaction) -> None:
            create_swarm(tx, config, identity, root=root, csr=csr)
            for node in (WORKER, OTHER):
                certificate = sign_node_certificate(
                    tx.clusters.only(), node, NodeRole.WORKER, csr, tx.now
                )
                create_node(tx, certificate, NodeAvailability.ACTIVE)
            spec = NetworkSpec(annotations=Annotations(name="net"), attachable=True)
            create_network(tx, spec, network_id=NETWORK)
            networks = (NetworkAttachmentConfig(target=NETWORK),)
            container = specs_pb2.ContainerSpec(image="nginx").SerializeToString()
            task = TaskSpec(container=container, networks=networks)
            mode = ReplicatedService(replicas=3)
            service = ServiceSpec(annotations=Annotations(name="web"), task=task, replicated=mode)
            create_service(tx, service, service_id=SERVICE)

        await self.store.transact(build)

    def _keep_sessions(self) -> None:
        """Renew the sessions of the workers; a call may have ended them."""
        for node, session in self.sessions.items():
            try:
                self._dispatcher.heartbeat(node, session)
            except SwarmError:
                self.clock.run(RATE_WINDOW // 1_000_000)
                self.sessions[node] = self._open_session(node)

    def _open_session(self, node: str) -> str:
        runtime = PluginDescription(type=RUNTIME_PLUGIN, name="container")
        overlay = PluginDescription(type="Network", name="overlay")
        engine = EngineDescription(
            labels={AGENT_VERSION_LABEL: version()}, plugins=(runtime, overlay)
        )
        description = NodeDescription(hostname=node[0], engine=engine)
        messages = self._dispatcher.session(node, "", description, "192.0.2.9")
        self._streams[node] = messages
        return str(self.wait(anext(messages)).session_id)

    def wait(self, call: Coroutine[Any, Any, Any]) -> Any:
        """Return the result of a call; None if it does not end in time."""
        task = self.loop.create_task(call)
        self.loop.turn()
        if not task.done():
            self.clock.run(ANSWER_MS)
        if not task.done():
            task.cancel()
            self.loop.turn()
        return None if task.cancelled() else task.result()

    def call(self, service: RpcService, method: MethodDescriptor, source: Source) -> None:
        """Make a call."""
        caller = _caller(service.access or access_of(method), method, source)
        handler = getattr(service.handler, method.name)
        kind = message_factory.GetMessageClass(method.input_type)
        request: Any = source.fill(kind())
        if caller.peer.identity and "session_id" in method.input_type.fields_by_name:
            request.session_id = self.sessions[caller.node_id]
        self.react(_answer(handler, method, request, caller))

    def react(self, call: Coroutine[Any, Any, None]) -> None:
        """Wait for a call, let the duties of the leader react, and restore the old state."""
        self._keep_sessions()
        with (
            patch.object(scheduler.log, "exception", _raise_again),
            patch.object(service_spec, "MAX_REPLICAS", MAX_REPLICAS),
        ):
            self.wait(call)
            if self.store.index != self._saved[0]:
                self.clock.run(REACTION_MS)
                self._check_state()
                self.store.restore(*self._saved)

    def _check_state(self) -> None:
        """Check that another manager can take over the state, and that clients can read it."""
        view, snapshot = self.store.view, self.store.snapshot()
        for table in (view.nodes, view.services, view.tasks, view.secrets, view.configs):
            for item in table.all():
                to_text(codec.encode(item))
        for network in view.networks.all():
            network_json(codec.encode(network))
        self.store.restore(self.store.index, snapshot)
        assert self.store.snapshot() == snapshot


def _raise_again(*_: Any, **__: Any) -> None:
    raise AssertionError("the scheduler has logged a bug")


async def _accept(*_: Any) -> None:
    """Do nothing."""


def response_of(method: MethodDescriptor, answer: Any) -> Any:
    """Return a handler's answer as a message. Like gRPC's clients, parse one that is serialized."""
    if isinstance(answer, bytes):
        return message_factory.GetMessageClass(method.output_type).FromString(answer)
    return answer


async def _answer(handler: Any, method: MethodDescriptor, request: Any, caller: Caller) -> None:
    async def requests() -> AsyncIterator[Any]:
        yield request

    try:
        answer = handler(requests() if method.client_streaming else request, caller)
        if method.server_streaming:
            async for message in answer:
                message.SerializeToString()
        else:
            response_of(method, await answer).SerializeToString()
    except InvariantError:
        raise
    except SwarmError:
        pass


def _caller(access: Access, method: MethodDescriptor, source: Source) -> Caller:
    """Return a caller with as few rights as possible; an open call may come from a stranger."""
    identity = None
    if not access.open or source.byte() & 1:
        role = next((role for role in ROLES if role in access.roles), Role.WORKER)
        # A new session would end the one that other calls use.
        node = MANAGER if role is Role.MANAGER else OTHER if method.name == "Session" else WORKER
        identity = Identity(node_id=node, cluster_id="c", role=role)
    return Caller(peer=PeerIdentity(address="192.0.2.9:1", identity=identity), call=method.name)


@functools.cache
def manager() -> Manager:
    """Return the manager that all calls reach."""
    return Manager()


def call(data: bytes) -> None:
    """The first byte chooses the RPC."""
    source, methods = Source(data, TEXTS), manager().methods
    manager().call(*methods[source.byte() % len(methods)], source)


TARGETS: Final = (call,)


def _changes() -> dict[str, Any]:
    """Return more calls that succeed; most need the id or version of an object."""
    view = manager().store.view
    report = dispatcher_pb2.UpdateTaskStatusRequest()
    status = report.updates.add(task_id=view.tasks.by_node(WORKER)[0].id).status
    status.state, status.timestamp.seconds, status.container.exit_code = (
        types_pb2.TASK_STATE_FAILED,
        1,
        1,
    )
    status.port_status.ports.add(target_port=80, published_port=90)
    node = control_pb2.UpdateNodeRequest(
        node_id=WORKER, spec=codec.encode(view.nodes.require(WORKER).spec)
    )
    node.node_version.index = view.nodes.require(WORKER).meta.version.index
    cluster = control_pb2.UpdateClusterRequest(cluster_id="c")
    cluster.cluster_version.index = view.clusters.only().meta.version.index
    cluster.spec.annotations.name, cluster.spec.dispatcher.heartbeat_period.seconds = "default", 5
    tasks = scheduler_pb2.CreateTasksRequest()
    tasks.placements.add(node_id=WORKER, service_id=SERVICE, slot=9)
    secret = specs_pb2.SecretSpec(annotations=types_pb2.Annotations(name="key"), data=b"x")
    return {
        "UpdateTaskStatus": report,
        "UpdateNode": node,
        "UpdateCluster": cluster,
        "CreateTasks": tasks,
        "CreateSecret": control_pb2.CreateSecretRequest(spec=secret),
    }


def _examples() -> dict[str, list[bytes]]:
    """Return calls that succeed, from which the fuzzer gets further than from nothing."""
    service = specs_pb2.ServiceSpec(annotations=types_pb2.Annotations(name="db"))
    service.task.container.image, service.replicated.replicas = "nginx", 2
    service.task.container.stop_grace_period.seconds = 10
    service.task.networks.add(target=NETWORK, aliases=["x"])
    service.task.placement.constraints.append("node.role==worker")
    service.task.resources.reservations.memory_bytes = 1 << 31
    service.task.restart.max_attempts = 3
    service.update.parallelism, service.update.max_failure_ratio = 1, 0.5
    service.endpoint.ports.add(target_port=80, published_port=90)
    job = specs_pb2.ServiceSpec(annotations=types_pb2.Annotations(name="job"))
    job.task.container.image, job.replicated_job.total_completions = "nginx", 2
    network = specs_pb2.NetworkSpec(annotations=types_pb2.Annotations(name="n2"), attachable=True)
    network.ipam.configs.add(subnet="10.9.0.0/24", gateway="10.9.0.1")
    description = types_pb2.NodeDescription(hostname="o")
    description.platform.os = "linux"
    description.resources.memory_bytes = 1 << 31
    description.engine.plugins.add(type="Network", name="overlay")
    attachment = types_pb2.NetworkAttachmentConfig(target=NETWORK, addresses=["10.0.1.9"])
    calls: dict[str, Any] = {
        "CreateService": control_pb2.CreateServiceRequest(spec=service),
        "UpdateService": control_pb2.UpdateServiceRequest(service_id=SERVICE, spec=service),
        "CreateNetwork": control_pb2.CreateNetworkRequest(spec=network),
        "Session": dispatcher_pb2.SessionRequest(description=description),
        "AttachNetwork": resource_pb2.AttachNetworkRequest(config=attachment, container_id="c"),
        "ListTasks": control_pb2.ListTasksRequest(),
        "RemoveService": control_pb2.RemoveServiceRequest(service_id=SERVICE),
        "RemoveNode": control_pb2.RemoveNodeRequest(node_id=WORKER, force=True),
    }
    calls |= _changes()
    jobs = control_pb2.CreateServiceRequest(spec=job)
    names = [method.name for _, method in manager().methods]
    version = manager().store.view.services.require(SERVICE).meta.version
    calls["UpdateService"].service_version.index = version.index
    calls["UpdateService"].spec.annotations.name = "web"
    return {
        "call": [
            bytes([names.index(name)]) + encode(message)
            for name, message in (*calls.items(), ("CreateService", jobs))
        ]
    }


EXAMPLES: Final = _examples()
