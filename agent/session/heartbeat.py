"""Sends a heartbeat, and tells a slow manager from one that is dead or hangs.

Leaving a slow manager only adds to the load: the node needs a new connection, a new registration
and all its assignments again. So a late heartbeat stays open, unless there is evidence that another
manager would do better:

* The manager's kernel does not acknowledge the request, so its host is dead or cut off.
* The same heartbeat gets an answer through another manager first, so this one hangs.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from typing import Final

import grpc
import grpc.aio

from agent.lifecycle.supervision import first_of
from swarm.api.docker.swarmkit import dispatcher_pb2, dispatcher_pb2_grpc
from swarm.errors import SwarmError, UnavailableError
from swarm.identity.certs import MANAGER_NAME
from swarm.model import Peer
from swarm.net.dialer import TlsDialer
from swarm.timing import ANSWER_TIMEOUT, ASK_NEXT_PERIODS, MAX_ANSWER_TIMEOUT

HOST_CHECK_INTERVAL: Final = 1.0
"""How often the connection of a late heartbeat is checked for retransmissions, in seconds."""

_LEADER_ANSWERS: Final = frozenset(
    {grpc.StatusCode.OK, grpc.StatusCode.NOT_FOUND, grpc.StatusCode.INVALID_ARGUMENT}
)
"""The leader's answers to a heartbeat, including those for a session that it does not know."""


class SilentManagerError(UnavailableError):
    """The manager is dead, cut off or hangs. ``alternative`` is one that has answered instead."""

    def __init__(self, manager: Peer, alternative: Peer | None = None) -> None:
        super().__init__(f"manager {manager.addr}: it did not answer in time")
        self.alternative = alternative


async def send_heartbeat(
    channel: grpc.aio.Channel,
    session_id: str,
    *,
    manager: Peer,
    others: Sequence[Peer],
    dialer: TlsDialer,
    ask_after: float,
    period: float,
    watches_host: bool = True,
) -> float:
    """Send a heartbeat to ``manager``, and return the seconds until the next one is due.

    The ``others`` are tried after ``ask_after`` seconds, which costs each a TLS handshake.
    ``period`` is the current heartbeat period.

    Raises:
        SilentManagerError: the node should leave this manager.
        grpc.aio.AioRpcError: the call failed.
    """
    request = dispatcher_pb2.HeartbeatRequest(session_id=session_id)
    call = _call(channel, request)
    try:
        late_after = min(ask_after, ANSWER_TIMEOUT)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(late_after):
                await call.code()
        if not call.done():
            checks = [_watch_host(manager, dialer)] if watches_host else []
            for number, other in enumerate(others):
                pause = ask_after - late_after + number * ASK_NEXT_PERIODS * period
                checks.append(_ask(other, request, manager, dialer, pause))
            await first_of(call.code(), *checks)
        answer = await call
    finally:
        call.cancel()
    return float(answer.period.ToNanoseconds() / 1e9)


def _call(
    channel: grpc.aio.Channel, request: dispatcher_pb2.HeartbeatRequest
) -> grpc.aio.UnaryUnaryCall[dispatcher_pb2.HeartbeatRequest, dispatcher_pb2.HeartbeatResponse]:
    stub = dispatcher_pb2_grpc.DispatcherStub(channel)
    return stub.Heartbeat(request, timeout=MAX_ANSWER_TIMEOUT)


async def _watch_host(manager: Peer, dialer: TlsDialer) -> None:
    """Raise SilentManagerError once the manager's host does not acknowledge what it is sent."""
    while not dialer.is_retransmitting(manager.addr):  # noqa: ASYNC110  # the kernel has no event
        await asyncio.sleep(HOST_CHECK_INTERVAL)
    raise SilentManagerError(manager)


async def _ask(
    other: Peer,
    request: dispatcher_pb2.HeartbeatRequest,
    manager: Peer,
    dialer: TlsDialer,
    pause: float,
) -> None:
    """Raise SilentManagerError if the heartbeat reaches the leader through ``other``.

    It is repeated after a failure, because that manager may find a leader later.
    """
    await asyncio.sleep(pause)
    try:
        channel = dialer.channel(other.addr, server_name=MANAGER_NAME)
    except SwarmError:  # the next registration reports why there can be no connection
        await asyncio.get_running_loop().create_future()
    async with channel:
        while await _call(channel, request).code() not in _LEADER_ANSWERS:  # noqa: ASYNC110  # retries
            await asyncio.sleep(ANSWER_TIMEOUT)
    raise SilentManagerError(manager, other)
