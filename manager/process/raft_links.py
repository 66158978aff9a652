"""Connects the Raft thread to the other managers through port 2377.

gRPC needs the main event loop, so Raft uses plain TLS connections with its own ALPN name.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import AsyncGenerator, AsyncIterator
from functools import partial
from pathlib import Path
from typing import Final

import structlog

from manager.cluster.nodes import release_of
from manager.process.join import is_current
from manager.raft import MAX_TEXT_BYTES, RaftThread, RaftTransport
from manager.raft.streams import frame, read_untrusted
from manager.raft.thread import call_in
from manager.raft.transport import Write
from manager.rpc.access import Access, Authorize, Caller
from manager.store import Store
from swarm.api.overswarm.v1 import raft_pb2
from swarm.errors import InvariantError, PreconditionError, SwarmError, UnavailableError
from swarm.identity.certs import Role
from swarm.net.dialer import TlsDialer
from swarm.net.sockets import listen_unix, serve
from swarm.net.tls import RAFT_PROTOCOL
from swarm.release import require_compatible

ACK_SECONDS: Final = 3.0
"""Seconds without a TCP acknowledgement after which a Raft stream is closed.

TCP backs off exponentially, so a stream that survived a partition could otherwise stay silent for
as long again as the partition lasted.
"""

_MANAGERS: Final = Access(roles=frozenset({Role.MANAGER}), open=False, leader=False)

log = structlog.get_logger(__name__)


@contextlib.asynccontextmanager
async def open_stream(dialer: TlsDialer, addr: str) -> AsyncGenerator[Write]:
    """Open a Raft stream to a manager and yield its write function. Runs in the Raft thread."""
    connection = await dialer.connect(addr, RAFT_PROTOCOL)
    try:
        if connection.session.selected_alpn_protocol() != RAFT_PROTOCOL:
            raise UnavailableError(f"{addr} does not accept Raft messages from this node")
        connection.set_ack_timeout(ACK_SECONDS)
        connection.expect_nothing()
        yield lambda message: connection.send(frame(message))
    finally:
        connection.abort()


class RaftReceiver:
    """Passes incoming streams from other managers to the Raft thread.

    A manager whose release does not work with ours is not heard. It therefore neither leads this
    manager, nor votes for it.
    """

    def __init__(self, raft: RaftThread, transport: RaftTransport, dialer: TlsDialer) -> None:
        self._main = asyncio.get_running_loop()
        self._raft = raft
        self._transport = transport
        self._dialer = dialer

    async def run(self, path: Path, authorize: Authorize, store: Store) -> None:
        """Accept Raft connections from the TLS listener on a Unix socket, until cancelled."""

        def failed(error: OSError) -> None:
            log.warning("raft.accept_failed", detail=str(error))

        async def accept() -> None:
            with listen_unix(path) as listener:
                await serve(listener, partial(self._serve, authorize, store), failed)

        await self._raft.call(accept)

    async def _serve(
        self, authorize: Authorize, store: Store, sock: socket.socket, name: bytes
    ) -> None:
        async def check() -> Caller:  # reads the store
            return authorize(_MANAGERS, os.fsdecode(name).removeprefix("\0"), ())

        try:
            caller = await call_in(self._main, check)
            reader = asyncio.StreamReader()
            connection, _ = await asyncio.get_running_loop().connect_accepted_socket(
                lambda: asyncio.StreamReaderProtocol(reader), sock
            )
            with contextlib.closing(connection):
                messages = self._if_compatible(read_untrusted(reader), store, caller.node_id)
                await self._transport.handle_stream(messages, caller.node_id)
        except InvariantError:
            raise
        except (SwarmError, OSError) as error:
            log.debug("raft.stream_refused", detail=str(error))

    async def _if_compatible(
        self, messages: AsyncIterator[raft_pb2.RaftMessage], store: Store, node_id: str
    ) -> AsyncIterator[raft_pb2.RaftMessage]:
        """Yield the messages of a stream, or discard them all if its sender's release is refused.

        The stream then stays open, so that the sender does not keep reconnecting.
        """
        first = await anext(messages, None)
        if first is None:
            return
        who = f"manager {first.reply_to[:MAX_TEXT_BYTES]}"
        try:
            if first.release:
                require_compatible(who, first.release)
            else:
                check = partial(self._check_unstated, who, first.reply_to, store, node_id)
                await call_in(self._main, check)
        except PreconditionError as error:
            log.warning("raft.manager_refused", node=node_id, detail=str(error))
            async for _ in messages:
                pass
        else:
            yield first
            async for message in messages:
                yield message

    async def _check_unstated(self, who: str, addr: str, store: Store, node_id: str) -> None:
        """Check the release that a manager has last reported, unless it was upgraded since.

        Compatibility with 0.13: its managers do not state their release on a stream.
        """
        node = store.view.nodes.get(node_id)
        release = release_of(node.description if node else None)
        try:
            if release is not None:
                require_compatible(who, release)
        except PreconditionError:
            if not await is_current(self._dialer, addr):
                raise
