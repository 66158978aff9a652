"""Docker's Health service, and gRPC's standard health and reflection services."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable
from typing import Any, Final

from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection, reflection_pb2

from manager.rpc.access import Access, Caller
from manager.rpc.server import RpcService
from swarm.api.docker.swarmkit import health_pb2 as docker_pb2
from swarm.errors import NotFoundError
from swarm.identity.certs import Role

RAFT: Final = "Raft"
CONTROL: Final = "ControlAPI"

ALL_MEMBERS: Final = Access(roles=frozenset(Role), open=False, leader=False)
"""Access rule for gRPC's standard services, which declare none.

Any client with a certificate of the cluster may call them.
"""

WATCH_SECONDS: Final = 1.0
"""Polling interval of a health watch, in seconds."""

Status: Final = health_pb2.HealthCheckResponse


class DockerHealth:
    """Answers Docker's health checks (``docker.swarmkit.v1.Health``)."""

    def __init__(self, has_leader: Callable[[], bool]) -> None:
        self._has_leader = has_leader

    async def Check(
        self, request: docker_pb2.HealthCheckRequest, caller: Caller
    ) -> docker_pb2.HealthCheckResponse:
        """Report whether a component of this manager is ready.

        An empty name means the process as a whole.
        """
        if request.service not in {"", RAFT, CONTROL}:
            raise NotFoundError(f"unknown service {request.service[:64]!r}")
        ready = not request.service or self._has_leader()
        response = docker_pb2.HealthCheckResponse
        return response(status=response.SERVING if ready else response.NOT_SERVING)


class GrpcHealth:
    """Handler of ``grpc.health.v1.Health``. Services are ready while the cluster has a leader."""

    def __init__(self, services: Iterable[str], has_leader: Callable[[], bool]) -> None:
        self._services = frozenset(services)
        self._has_leader = has_leader

    async def Check(
        self, request: health_pb2.HealthCheckRequest, caller: Caller
    ) -> health_pb2.HealthCheckResponse:
        status = self._status(request.service)
        if status == Status.SERVICE_UNKNOWN:
            raise NotFoundError(f"unknown service {request.service[:64]!r}")
        return Status(status=status)

    async def List(self, request: Any, caller: Caller) -> Any:
        statuses = {name: Status(status=self._status(name)) for name in ("", *self._services)}
        # HealthListResponse is missing from the type stubs.
        return health_pb2.HealthListResponse(statuses=statuses)  # type: ignore[attr-defined]

    async def Watch(
        self, request: health_pb2.HealthCheckRequest, caller: Caller
    ) -> AsyncGenerator[health_pb2.HealthCheckResponse]:
        sent = None
        while True:
            status = self._status(request.service)
            if status != sent:
                yield Status(status=status)
                sent = status
            await asyncio.sleep(WATCH_SECONDS)

    def _status(self, service: str) -> Any:
        if service and service not in self._services:
            return Status.SERVICE_UNKNOWN
        return Status.SERVING if not service or self._has_leader() else Status.NOT_SERVING


class Reflection:
    """Describes the API to tools such as grpcurl (``grpc.reflection.v1alpha.ServerReflection``)."""

    def __init__(self, services: Iterable[str]) -> None:
        self._reflection: Any = reflection.aio.ReflectionServicer(services)

    def ServerReflectionInfo(self, request: AsyncIterator[Any], caller: Caller) -> Any:
        return self._reflection.ServerReflectionInfo(request, None)


def with_standard_services(
    services: Iterable[RpcService], has_leader: Callable[[], bool]
) -> tuple[RpcService, ...]:
    """Return ``services`` plus gRPC's standard health and reflection services."""
    services = tuple(services)
    health: Any = health_pb2.DESCRIPTOR.services_by_name["Health"]
    info: Any = reflection_pb2.DESCRIPTOR.services_by_name["ServerReflection"]
    names = [service.descriptor.full_name for service in services]
    names += [health.full_name, info.full_name]
    return (
        *services,
        RpcService(descriptor=health, handler=GrpcHealth(names, has_leader), access=ALL_MEMBERS),
        RpcService(descriptor=info, handler=Reflection(names), access=ALL_MEMBERS),
    )
