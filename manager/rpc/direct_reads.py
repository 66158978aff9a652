"""Answers the list requests of this host's API process, which sends them without gRPC.

They go to the handlers of the Control service, so each passes a read barrier. That makes a
follower's store as fresh as the leader's, and costs less than forwarding the request.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable
from typing import Any, Final

from google.protobuf.descriptor import MethodDescriptor

from manager.rpc.access import Caller
from manager.rpc.filters import select
from manager.rpc.forwarding import Forwarder
from manager.rpc.leader import LeaderTracker, NoLeaderError
from manager.rpc.server import MAX_REQUEST_BYTES, RpcService, parse_untrusted, serialize
from manager.store import Store
from swarm.api.docker.swarmkit import control_pb2
from swarm.errors import UnimplementedError
from swarm.identity.certs import PeerIdentity
from swarm.model import NodeRole
from swarm.net.direct_reads import MANAGER_READS

LAG_SECONDS: Final = 0.25
"""Longest time that a follower spends on a read before it asks the leader."""

FORWARD_SECONDS: Final = 10.0
"""How long a follower that was too slow leaves all reads to the leader."""

_CONTROL: Final = control_pb2.DESCRIPTOR.services_by_name["Control"]
_LISTS: Final = {name: _CONTROL.methods_by_name[name] for name in MANAGER_READS}


class DirectReads:
    """Lists objects for :mod:`swarm.net.direct_reads`, with the access rights of ``manager``."""

    def __init__(
        self,
        services: Iterable[RpcService],
        store: Store,
        leader: LeaderTracker,
        forwarder: Forwarder,
        manager: PeerIdentity,
    ) -> None:
        handlers = {service.descriptor: service.handler for service in services}
        self._control = handlers[_CONTROL]
        self._store = store
        self._leader = leader
        self._forwarder = forwarder
        self._caller = Caller(peer=manager, local=True)
        self._forward_until = 0.0

    async def answer(self, name: str, data: bytes) -> bytes:
        """Return the serialized response. Raise SwarmError instead of waiting for a leader."""
        method = _LISTS.get(name)
        if method is None or len(data) > MAX_REQUEST_BYTES:
            raise UnimplementedError(f"this call of {name} needs gRPC")
        leader = self._leader.current
        if leader is None:
            raise NoLeaderError(self._leader.outage)
        request = parse_untrusted(method, data)
        if leader.is_self:
            response: bytes | None = await self._read(method, request)
        else:
            response = await self._read_as_follower(method, request)
        if response is None:
            return await self._forwarder.call_once(leader, method, data, self._caller)
        return response

    async def _read(self, method: MethodDescriptor, request: Any) -> bytes:
        return serialize(await getattr(self._control, method.name)(request, self._caller))

    async def _read_as_follower(self, method: MethodDescriptor, request: Any) -> bytes | None:
        """Return the response, or None if the leader must give it."""
        if time.monotonic() < self._forward_until or self._needs_leader(request):
            return None
        try:
            async with asyncio.timeout(LAG_SECONDS):
                response = await self._read(method, request)
        except TimeoutError:
            self._forward_until = time.monotonic() + FORWARD_SECONDS
            return None
        # The store may have changed during the read barrier.
        return None if self._needs_leader(request) else response

    def _needs_leader(self, request: Any) -> bool:
        view = self._store.view
        if any(cluster.log_move is not None for cluster in view.clusters.all()):
            return True  # The leader may already be writing to the next log.
        if not isinstance(request, control_pb2.ListNodesRequest):
            return False
        # Only the leader knows which managers are reachable.
        return any(node.role is NodeRole.MANAGER for node in select(view.nodes, request.filters))
