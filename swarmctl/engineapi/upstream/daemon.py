"""Calls the daemon's local API and the managers.

Lists and the node's description are read directly from their processes
(:mod:`swarm.net.direct_reads`). All other calls, and reads that fail there, go to the daemon over
gRPC. No answer is reused for a later request.
"""

from __future__ import annotations

import asyncio
import copy
import functools
import os
from collections.abc import AsyncGenerator, Collection, Sequence
from pathlib import Path
from typing import Final, TypeVar

import grpc
import grpc.aio

from swarm.api.docker.swarmkit import control_pb2 as pb
from swarm.api.docker.swarmkit import logbroker_pb2, objects_pb2
from swarm.api.docker.swarmkit.ca_pb2_grpc import CAStub
from swarm.api.docker.swarmkit.control_pb2_grpc import ControlStub
from swarm.api.docker.swarmkit.logbroker_pb2_grpc import LogsStub
from swarm.api.overswarm.v1 import events_pb2, local_pb2
from swarm.api.overswarm.v1.events_pb2_grpc import EventsStub
from swarm.api.overswarm.v1.local_pb2_grpc import LocalStub
from swarm.api.overswarm.v1.networks_pb2_grpc import NetworksStub
from swarm.api.overswarm.v1.releases_pb2_grpc import ReleasesStub
from swarm.api.overswarm.v1.rollouts_pb2_grpc import RolloutsStub
from swarm.api.overswarm.v1.scheduler_pb2_grpc import ClientCertificatesStub
from swarm.contract import DAEMON_READ_SOCKET, MANAGER_READ_SOCKET, MANAGER_ROLE_FILE, OPTIONAL_KEY
from swarm.identity.ids import ID_LENGTH
from swarm.identity.origin import client_metadata
from swarm.net import grpc_options
from swarm.net.direct_reads import MANAGER_READS, ReadClient
from swarm.net.grpc_errors import explain
from swarmctl.engineapi.errors import RefusedError, manager_refusal, refusal
from swarmctl.engineapi.upstream.catalog import Catalog
from swarmctl.engineapi.upstream.stub_channel import stub_channel

CALL_TIMEOUT: Final = 30.0
JOIN_TIMEOUT: Final = 600.0
"""Timeout in seconds for calls that start or stop a manager."""

_DIRECT_METHODS: Final = {f"/docker.swarmkit.v1.Control/{name}": name for name in MANAGER_READS}

Request = TypeVar("Request")
Response = TypeVar("Response")


class Daemon:
    """A client for the daemon whose socket is ``path``. Failed calls raise RefusedError.

    Its attributes are the generated stubs, as in ``daemon.control.UpdateNode(request)``, and a
    :class:`Catalog` for each kind of object, as in ``daemon.nodes.find(name)``. The daemon itself
    answers ``local``, and a manager answers the others. ``deployments`` follows the stacks that
    are being deployed through this client.
    """

    def __init__(self, path: Path) -> None:
        self._channel = grpc.aio.insecure_channel(f"unix:{path}", options=grpc_options.client())
        self._daemon_reads = ReadClient(path.parent / DAEMON_READ_SOCKET)
        self._manager_reads = ReadClient(path.parent / MANAGER_READ_SOCKET)
        self._role_file = os.fsencode(path.parent / MANAGER_ROLE_FILE)
        self._create_stubs(metadata=())

    def _create_stubs(self, metadata: tuple[tuple[str, str], ...]) -> None:
        self._metadata = metadata
        self.local = LocalStub(stub_channel(self._call_daemon, CALL_TIMEOUT))
        manager = stub_channel(self._call_manager, CALL_TIMEOUT)
        self.ca = CAStub(manager)
        self.certificates = ClientCertificatesStub(manager)
        self.network_status = NetworksStub(manager)
        self.releases = ReleasesStub(manager)
        self.rollouts = RolloutsStub(manager)
        self.control = control = ControlStub(manager)
        self.nodes = Catalog(
            "node",
            pb.ListNodesRequest.Filters,
            lambda filters: control.ListNodes(pb.ListNodesRequest(filters=filters)),
            lambda response: response.nodes,
        )
        self.services = Catalog(
            "service",
            pb.ListServicesRequest.Filters,
            lambda filters: control.ListServices(pb.ListServicesRequest(filters=filters)),
            lambda response: response.services,
        )
        self.tasks = Catalog(
            "task",
            pb.ListTasksRequest.Filters,
            lambda filters: control.ListTasks(pb.ListTasksRequest(filters=filters)),
            lambda response: response.tasks,
        )
        self.networks = Catalog(
            "network",
            pb.ListNetworksRequest.Filters,
            lambda filters: control.ListNetworks(pb.ListNetworksRequest(filters=filters)),
            lambda response: response.networks,
        )
        self.secrets = Catalog(
            "secret",
            pb.ListSecretsRequest.Filters,
            lambda filters: control.ListSecrets(pb.ListSecretsRequest(filters=filters)),
            lambda response: response.secrets,
        )
        self.configs = Catalog(
            "config",
            pb.ListConfigsRequest.Filters,
            lambda filters: control.ListConfigs(pb.ListConfigsRequest(filters=filters)),
            lambda response: response.configs,
        )

    @functools.cached_property
    def optional(self) -> Daemon:
        """A client whose manager calls fail at once if the quorum is lost.

        It is for requests that can be answered without the managers.
        """
        client = copy.copy(self)
        client._create_stubs(((OPTIONAL_KEY, "true"),))  # noqa: SLF001  # an instance of this class
        return client

    async def close(self) -> None:
        self._daemon_reads.close()
        self._manager_reads.close()
        await self._channel.close()

    async def info(self, *, limit: float = CALL_TIMEOUT) -> local_pb2.InfoResponse:
        """Describe this node. The field ``log`` may be missing."""
        try:
            async with asyncio.timeout(limit):
                data = await self._daemon_reads.call("Info", b"")
                if data is not None:
                    return local_pb2.InfoResponse.FromString(data)
                return await self.local.Info(local_pb2.InfoRequest())
        except TimeoutError:
            raise refusal("DEADLINE_EXCEEDED", "the daemon did not answer in time") from None

    def events(
        self, request: events_pb2.WatchEventsRequest, *, limit: float | None
    ) -> AsyncGenerator[events_pb2.WatchEventsResponse]:
        """Follow the events of this node's manager for at most ``limit`` seconds."""
        return self._stream(EventsStub(self._channel).WatchEvents(request, timeout=limit))

    def logs(
        self, request: logbroker_pb2.SubscribeLogsRequest
    ) -> AsyncGenerator[logbroker_pb2.SubscribeLogsMessage]:
        """Stream the log messages of the requested services or tasks."""
        return self._stream(LogsStub(self._channel).SubscribeLogs(request))

    async def cluster(self) -> objects_pb2.Cluster:
        response = await self.control.ListClusters(pb.ListClustersRequest())
        return response.clusters[0]

    async def matching_networks(self, texts: Collection[str]) -> Sequence[objects_pb2.Network]:
        """Return the networks that match any of the given names, IDs or ID prefixes."""
        texts = [text for text in texts if text.isascii()]  # others may not be valid UTF-8
        ids = [text for text in texts if len(text) == ID_LENGTH]
        by_id = {network.id: network for network in await self.networks.with_ids(ids)}
        names = set(texts) - by_id.keys()
        named = await self.networks.with_names(names)
        prefixes = names - {network.spec.annotations.name for network in named}
        others = await self.networks.with_ids(prefixes)
        by_id |= {network.id: network for network in (*named, *others)}
        return list(by_id.values())

    # Transports

    async def _call_daemon(self, path: str, request: bytes, seconds: float) -> bytes:
        try:
            return await self._call_grpc(path, request, seconds)
        except grpc.aio.AioRpcError as error:
            raise refusal(error.code().name, explain(error, "the daemon")) from error

    async def _call_manager(self, path: str, request: bytes, seconds: float) -> bytes:
        if method := _DIRECT_METHODS.get(path):
            response = await self._read_directly(method, request, seconds)
            if response is not None:
                return response
        try:
            return await self._call_grpc(path, request, seconds)
        except grpc.aio.AioRpcError as error:
            raise await self._manager_refusal(error) from error

    async def _read_directly(self, method: str, request: bytes, seconds: float) -> bytes | None:
        # A manager process also runs while its node joins or leaves, or has damaged files.
        if not os.access(self._role_file, os.F_OK):
            self._manager_reads.fallbacks.count("NOT_MANAGER")
            return None
        try:
            async with asyncio.timeout(seconds):
                return await self._manager_reads.call(method, request)
        except TimeoutError:
            text = "the manager of this node did not answer in time"
            raise manager_refusal("DEADLINE_EXCEEDED", text, await self.info()) from None

    async def _call_grpc(self, path: str, request: bytes, seconds: float) -> bytes:
        method: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = self._channel.unary_unary(path)
        metadata = self._metadata + client_metadata()
        return await method(request, timeout=seconds, metadata=metadata)

    async def _stream(
        self, call: grpc.aio.UnaryStreamCall[Request, Response]
    ) -> AsyncGenerator[Response]:
        try:
            async for message in call:
                yield message
        except grpc.aio.AioRpcError as error:
            raise await self._manager_refusal(error) from error
        finally:
            call.cancel()

    async def _manager_refusal(self, error: grpc.aio.AioRpcError) -> RefusedError:
        return manager_refusal(error.code().name, explain(error, "the daemon"), await self.info())
