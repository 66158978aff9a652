"""Manages the temporary service and network that ``swarm connectivity`` uses for its tests."""

from __future__ import annotations

import contextlib
import secrets
import signal
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from google.protobuf import any_pb2

from swarm.api import codec
from swarm.api.docker.swarmkit import control_pb2, types_pb2
from swarm.api.overswarm.v1 import scheduler_pb2
from swarm.client import Client
from swarm.contract import PROCESS_KIND, SCHEDULER_LABEL
from swarm.errors import NotFoundError, SwarmError
from swarm.model import (
    Annotations,
    EndpointSpec,
    GenericRuntimeSpec,
    NetworkAttachmentConfig,
    NetworkSpec,
    NodeState,
    PortConfig,
    PortProtocol,
    Service,
    ServiceSpec,
    Task,
    TaskSpec,
    TaskState,
)
from swarm.presence import is_down_with_keeper
from swarm.reports.facts import EndpointFacts, FindQuestion, Question
from swarmctl.diagnose import echo
from swarmctl.diagnose.nodes import Nodes

NAME: Final = "swarm-connectivity"
"""Name prefix of the test service and its network."""

LABEL: Final = "overswarm.connectivity"
START_TIMEOUT: Final = 60.0
REMOVE_TIMEOUT: Final = 60.0
POLL: Final = 0.3
MAX_AGE: Final = 600.0
"""Age in seconds at which a test service is assumed to be left over from a killed command."""

_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """The running containers of a connectivity test.

    Attributes:
        service: the name of the test service.
        port: the service's published port.
        endpoints: the containers' endpoints, by node ID.
        errors: the reason why a node has no container, by node ID.
    """

    service: str
    port: int
    endpoints: dict[str, EndpointFacts]
    errors: dict[str, str]


@contextlib.contextmanager
def workload(
    client: Client,
    nodes: Nodes,
    node_ids: Sequence[str],
    progress: Callable[[str], None],
    warn: Callable[[str], None],
) -> Iterator[Workload]:
    """Run a test container on each node, and clean up on exit, even after a signal."""

    def remove(name: str) -> None:
        for node_id in _remove(client, name):
            warn(
                f"a test container may still be running on {nodes.name(node_id)}; "
                "the node removes it when it reaches a manager again"
            )

    with _signals_raise():
        for service in client.services():
            if _is_leftover(service):
                progress(
                    f"Removing {service.spec.annotations.name}, left over from an earlier command"
                )
                remove(service.spec.annotations.name)
        name = f"{NAME}-{secrets.token_hex(3)}"
        try:
            progress(f"Starting a container on each of {len(node_ids)} nodes")
            service = _create(client, name)
            _place(client, service, {node_id: nodes.name(node_id) for node_id in node_ids})
            errors = _wait_until_running(client, service)
            published_port = service.endpoint.ports[0].published_port if service.endpoint else 0
            yield Workload(
                service=name,
                port=published_port,
                endpoints=_find_endpoints(nodes, name),
                errors=errors,
            )
        finally:
            with _signals_ignored():
                progress("Removing the containers")
                remove(name)


def _is_leftover(service: Service) -> bool:
    age = time.time() - (service.meta.created_at or 0) / 1e9
    return LABEL in service.spec.annotations.labels and age > MAX_AGE


def _create(client: Client, name: str) -> Service:
    labels = {LABEL: "", SCHEDULER_LABEL: NAME, "overswarm.grace": "0"}
    network_spec = NetworkSpec(annotations=Annotations(name=name, labels={LABEL: ""}))
    network = client.control.CreateNetwork(
        control_pb2.CreateNetworkRequest(spec=codec.encode(network_spec))
    ).network
    program = scheduler_pb2.Process(argv=["python3", "-c", Path(echo.__file__).read_text()])
    payload = any_pb2.Any()
    payload.Pack(program)
    port = PortConfig(protocol=PortProtocol.TCP, target_port=echo.PORT)
    spec = ServiceSpec(
        annotations=Annotations(name=name, labels=labels),
        task=TaskSpec(
            generic=GenericRuntimeSpec(
                kind=PROCESS_KIND, payload=payload.SerializeToString(deterministic=True)
            ),
            networks=(NetworkAttachmentConfig(target=network.id),),
        ),
        global_=b"",
        endpoint=EndpointSpec(ports=(port,)),
    )
    request = control_pb2.CreateServiceRequest(spec=codec.encode(spec))
    return codec.decode(Service, client.control.CreateService(request).service)


def _place(client: Client, service: Service, hosts: Mapping[str, str]) -> None:
    """Create a task on each node directly, because the built-in scheduler may be disabled.

    ``hosts`` maps node IDs to host names.
    """
    placements = [
        scheduler_pb2.TaskPlacement(
            node_id=node_id,
            service_id=service.id,
            annotations=types_pb2.Annotations(name=f"{service.spec.annotations.name}.{name}"),
        )
        for node_id, name in hosts.items()
    ]
    request = scheduler_pb2.CreateTasksRequest(placements=placements, atomic=True)
    for result in client.scheduler.CreateTasks(request).results:
        if result.HasField("refused") and result.refused.message:
            raise SwarmError(f"{result.refused.message}: {result.refused.help}")


def _wait_until_running(client: Client, service: Service) -> dict[str, str]:
    """Wait until all tasks are running or have failed, and return the errors by node ID."""
    deadline = time.monotonic() + START_TIMEOUT
    while True:
        tasks = client.tasks(service_ids=[service.id])
        has_settled = all(task.status.state >= TaskState.RUNNING for task in tasks)
        if has_settled or time.monotonic() > deadline:
            broken = [task for task in tasks if task.status.state is not TaskState.RUNNING]
            return {task.node_id: _why_not_running(task) for task in broken}
        time.sleep(POLL)


def _why_not_running(task: Task) -> str:
    if task.status.err:
        return task.status.err
    if task.status.state < TaskState.RUNNING:
        return f"its container is {task.status.state.name.lower()}"
    return "the container has exited"


def _find_endpoints(nodes: Nodes, name: str) -> dict[str, EndpointFacts]:
    """Return the endpoints on the test network, by node ID."""
    question = Question(find=FindQuestion(references=(name,)))
    endpoints = {}
    for answer in nodes.ask(question):
        for endpoint in answer.facts.endpoints:
            if endpoint.network == name and not endpoint.remote:
                endpoints[answer.node_id] = endpoint
    return endpoints


def _remove(client: Client, name: str) -> list[str]:
    """Remove the test service and network if they exist, and wait for the containers to exit.

    Return the IDs of the nodes that have not confirmed the exit.
    """
    services = [service for service in client.services() if service.spec.annotations.name == name]
    for service in services:
        with contextlib.suppress(NotFoundError):
            client.control.RemoveService(control_pb2.RemoveServiceRequest(service_id=service.id))
    for network in client.networks():
        if network.spec.annotations.name == name:
            with contextlib.suppress(NotFoundError):
                client.control.RemoveNetwork(
                    control_pb2.RemoveNetworkRequest(network_id=network.id)
                )
    deadline = time.monotonic() + REMOVE_TIMEOUT
    if not services:
        return []
    service_ids = [service.id for service in services]
    while tasks := client.tasks(service_ids=service_ids):
        waiting = {task.node_id for task in tasks}
        silent = {
            node.id
            for node in client.nodes()
            if node.status.state is NodeState.DOWN and not is_down_with_keeper(node)
        }
        if waiting <= silent or time.monotonic() > deadline:
            return sorted(waiting)
        time.sleep(POLL)
    return []


@contextlib.contextmanager
def _signals_raise() -> Iterator[None]:
    """Turn termination signals into KeyboardInterrupt, so that cleanup code runs."""

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    with _handler(interrupt):
        yield


@contextlib.contextmanager
def _signals_ignored() -> Iterator[None]:
    with _handler(signal.SIG_IGN):
        yield


@contextlib.contextmanager
def _handler(handler: Callable[..., None] | signal.Handlers) -> Iterator[None]:
    previous = [(number, signal.signal(number, handler)) for number in _SIGNALS]
    try:
        yield
    finally:
        for number, before in previous:
            signal.signal(number, before)
