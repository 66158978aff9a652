"""Calls the daemon's local API and the managers.

Lists and the node's description are read directly from their processes
(:mod:`swarm.net.direct_reads`). All other calls, and reads that fail there, go to the daemon over
gRPC. No answer is reused for a later request.
"""

from __future__ import annotations

import asyncio
import copy
from collections.abc import AsyncGenerator, Collection, Sequence
from pathlib import Path
from typing import Any, Final

import grpc
import grpc.aio

from swarm.api.docker.swarmkit import control_pb2 as pb
from swarm.api.docker.swarmkit import objects_pb2
from swarm.api.docker.swarmkit.ca_pb2_grpc import CAStub
from swarm.api.docker.swarmkit.control_pb2_grpc import ControlStub
from swarm.api.docker.swarmkit.logbroker_pb2_grpc import LogsStub
from swarm.api.overswarm.v1 import local_pb2
from swarm.api.overswarm.v1.events_pb2_grpc import EventsStub
from swarm.api.overswarm.v1.local_pb2_grpc import LocalStub
from swarm.api.overswarm.v1.networks_pb2_grpc import NetworksStub
from swarm.api.overswarm.v1.rollouts_pb2_grpc import RolloutsStub
from swarm.api.overswarm.v1.scheduler_pb2_grpc import ClientCertificatesStub
from swarm.contract import DAEMON_READ_SOCKET, MANAGER_READ_SOCKET, OPTIONAL_KEY
from swarm.identity.ids import ID_LENGTH
from swarm.net import grpc_options
from swarm.net.direct_reads import ReadClient
from swarm.net.grpc_errors import explain
from swarm.util.lookup import lookup
from swarmctl.engineapi.errors import (
    manager_refusal,
    not_found,
    refusal,
)

CALL_TIMEOUT: Final = 30.0
JOIN_TIMEOUT: Final = 600.0
"""Timeout in seconds for calls that start or stop a manager."""

MAX_VALUES: Final = 1000
"""Maximum number of filter values or service IDs per call. Managers enforce a similar limit."""


class Daemon:
    """A client for the daemon whose socket is ``path``. Failed calls raise RefusedError."""

    def __init__(self, path: Path) -> None:
        self._channel = grpc.aio.insecure_channel(f"unix:{path}", options=grpc_options.client())
        self._local: Any = LocalStub(self._channel)
        self._control: Any = ControlStub(self._channel)
        self._ca: Any = CAStub(self._channel)
        self._certificates: Any = ClientCertificatesStub(self._channel)
        self._networks: Any = NetworksStub(self._channel)
        self._rollouts: Any = RolloutsStub(self._channel)
        self._events: Any = EventsStub(self._channel)
        self._logs: Any = LogsStub(self._channel)
        self._daemon_reads = ReadClient(path.parent / DAEMON_READ_SOCKET)
        self._manager_reads = ReadClient(path.parent / MANAGER_READ_SOCKET)
        self._metadata: tuple[tuple[str, str], ...] = ()

    def optional(self) -> Daemon:
        """Return a client whose manager calls fail at once if the quorum is lost.

        It is for requests that can be answered without the managers.
        """
        client = copy.copy(self)
        client._metadata = ((OPTIONAL_KEY, "true"),)  # noqa: SLF001  # an instance of this class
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
                info: local_pb2.InfoResponse = await self.local("Info", local_pb2.InfoRequest())
        except TimeoutError:
            raise refusal("DEADLINE_EXCEEDED", "the daemon did not answer in time") from None
        return info

    async def local(self, method: str, request: Any, *, limit: float = CALL_TIMEOUT) -> Any:
        """Call the daemon."""
        try:
            return await getattr(self._local, method)(request, timeout=limit)
        except grpc.aio.AioRpcError as error:
            raise refusal(error.code().name, explain(error, "the daemon")) from error

    async def manager(self, method: str, request: Any) -> Any:
        """Call a unary method of a manager, such as ``UpdateNode``."""
        stubs = (self._control, self._ca, self._certificates, self._networks, self._rollouts)
        stub = next(candidate for candidate in stubs if hasattr(candidate, method))
        try:
            return await getattr(stub, method)(
                request, timeout=CALL_TIMEOUT, metadata=self._metadata
            )
        except grpc.aio.AioRpcError as error:
            text = explain(error, "the daemon")
            raise manager_refusal(error.code().name, text, await self.info()) from error

    async def read(self, method: str, request: Any) -> Any:
        """Call a method of the Control service that lists objects, such as ``ListNodes``."""
        reads = self._manager_reads
        # A manager process also runs while its node is joining, or has damaged files.
        if reads.is_connected or (await self.info()).manager:
            try:
                async with asyncio.timeout(CALL_TIMEOUT):
                    data = await reads.call(method, request.SerializeToString())
            except TimeoutError:
                text = "the manager of this node did not answer in time"
                raise manager_refusal("DEADLINE_EXCEEDED", text, await self.info()) from None
            if data is not None:
                return getattr(pb, f"{method}Response").FromString(data)
        return await self.manager(method, request)

    def events(self, request: Any, *, limit: float | None) -> AsyncGenerator[Any]:
        """Follow the events of this node's manager for at most ``limit`` seconds."""
        return self._stream(self._events.WatchEvents(request, timeout=limit))

    def logs(self, request: Any) -> AsyncGenerator[Any]:
        """Stream the log messages of the requested services or tasks."""
        return self._stream(self._logs.SubscribeLogs(request))

    async def _stream(self, call: Any) -> AsyncGenerator[Any]:
        try:
            async for message in call:
                yield message
        except grpc.aio.AioRpcError as error:
            text = explain(error, "the daemon")
            raise manager_refusal(error.code().name, text, await self.info()) from error
        finally:
            call.cancel()

    # The cluster's objects

    async def cluster(self) -> objects_pb2.Cluster:
        answer = await self.read("ListClusters", pb.ListClustersRequest())
        cluster: objects_pb2.Cluster = answer.clusters[0]
        return cluster

    async def list(self, kind: str, **filters: Any) -> Sequence[Any]:
        """List the objects of one kind, such as ``node``, that match the filters."""
        request = getattr(pb, f"List{kind.title()}sRequest")(filters=filters)
        answer = await self.read(f"List{kind.title()}s", request)
        objects: Sequence[Any] = getattr(answer, f"{kind}s")
        return objects

    async def list_by(self, kind: str, name: str, values: Collection[str]) -> Sequence[Any]:
        """List the objects that match any of ``values`` in the filter ``name``.

        Large sets are requested in batches. An empty set matches nothing.
        """
        texts = sorted(values)
        by_id: dict[str, Any] = {}
        for start in range(0, len(texts), MAX_VALUES):
            batch = await self.list(kind, **{name: texts[start : start + MAX_VALUES]})
            by_id |= {item.id: item for item in batch}
        return tuple(by_id.values())

    async def find(self, kind: str, text: str) -> Any:
        """Look up an object by ID, name or ID prefix, in that order."""
        if len(text) == ID_LENGTH:
            for candidate in await self.list(kind, id_prefixes=[text]):
                if candidate.id == text:
                    return candidate
        by_name = await self.list(kind, names=[text])  # nodes match by hostname
        name = text if by_name else ""
        matches = by_name or await self.list(kind, id_prefixes=[text])
        match = lookup(kind, text, matches, lambda candidate: (candidate.id, name))
        if match is None:
            raise not_found(kind, text)
        return match

    async def networks(self, texts: Collection[str]) -> Sequence[objects_pb2.Network]:
        """Return the networks that match any of the given names, IDs or ID prefixes."""
        texts = [text for text in texts if text.isascii()]  # others may not be valid UTF-8
        ids = [text for text in texts if len(text) == ID_LENGTH]
        by_id = {
            network.id: network for network in await self.list_by("network", "id_prefixes", ids)
        }
        names = set(texts) - by_id.keys()
        named = await self.list_by("network", "names", names)
        prefixes = names - {network.spec.annotations.name for network in named}
        others = await self.list_by("network", "id_prefixes", prefixes)
        by_id |= {network.id: network for network in (*named, *others)}
        return list(by_id.values())
