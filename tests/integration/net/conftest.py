"""gRPC servers and clients connected over TLS."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
import uvloop
from support.security.certificates import cluster, foreign, manager, worker  # noqa: F401  # fixtures

from swarm.identity.certs import Credentials
from swarm.net.dialer import TlsDialer
from swarm.net.listener import ListenerLimits, Server, TlsListener, peer_of, server_socket


def pytest_asyncio_loop_factories(
    config: pytest.Config, item: pytest.Item
) -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Run asynchronous tests with both event loops; the daemons use uvloop."""
    return {"asyncio": asyncio.new_event_loop, "uvloop": uvloop.new_event_loop}


@pytest.fixture
def run_dir() -> Iterator[Path]:
    """Provide a short directory, because socket paths have at most 107 bytes."""
    with tempfile.TemporaryDirectory(prefix="ovs-") as path:
        yield Path(path)


@dataclass(slots=True, kw_only=True)
class Served:
    """A gRPC server behind a listener."""

    listener: TlsListener
    callers: list[Any] = field(default_factory=list)
    cancelled: asyncio.Event = field(default_factory=asyncio.Event)
    task: asyncio.Task[None] | None = None
    server: Any = None

    @property
    def port(self) -> int:
        return self.listener.addresses[0][1]

    @property
    def target(self) -> str:
        return f"127.0.0.1:{self.port}"


class Handlers(grpc.GenericRpcHandler):
    def __init__(self, served: Served) -> None:
        self.served = served
        self.methods = {
            "/t/Who": grpc.unary_unary_rpc_method_handler(self.who),
            "/t/Echo": grpc.stream_stream_rpc_method_handler(self.echo),
            "/t/Hang": grpc.unary_stream_rpc_method_handler(self.hang),
        }

    def service(self, handler_call_details: Any) -> Any:
        return self.methods.get(handler_call_details.method)

    async def who(self, request: bytes, context: Any) -> bytes:
        """Return the caller's node id."""
        peer = peer_of(context.peer())
        self.served.callers.append(peer)
        return b"nobody" if peer.identity is None else peer.identity.node_id.encode()

    async def echo(self, requests: Any, context: Any) -> AsyncIterator[bytes]:
        async for request in requests:
            yield request

    async def hang(self, request: bytes, context: Any) -> AsyncIterator[bytes]:
        """Send one message and wait until the call is cancelled."""
        try:
            yield b"started"
            await asyncio.Event().wait()
        finally:
            self.served.cancelled.set()


Serve = Callable[..., AbstractAsyncContextManager[Served]]
Dial = Callable[..., AbstractAsyncContextManager[TlsDialer]]


async def stop(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.wait({task})
    if not task.cancelled() and (error := task.exception()) is not None:
        raise error


@pytest.fixture
def serve(run_dir: Path) -> Serve:
    """Return a context manager that runs a listener and a gRPC server."""

    @asynccontextmanager
    async def start(
        credentials: Credentials,
        *,
        limits: ListenerLimits | None = None,
        host: str = "127.0.0.1",
        port: int = 0,
        backend: bool = True,
    ) -> AsyncIterator[Served]:
        listener = TlsListener(
            directory=run_dir / "grpc",
            credentials=credentials,
            listen=[(host, port)],
            limits=limits,
        )
        listener.bind()
        served = Served(listener=listener)
        unlimited = [("grpc.max_receive_message_length", -1), ("grpc.max_send_message_length", -1)]
        if backend:
            served.server = grpc.aio.server(options=unlimited)
            served.server.add_generic_rpc_handlers((Handlers(served),))
            for each in Server:
                served.server.add_insecure_port(f"unix:{server_socket(run_dir / 'grpc', each)}")
            await served.server.start()
        served.task = asyncio.create_task(listener.run())
        try:
            yield served
        finally:
            await stop(served.task)
            listener.close()  # run() may have been cancelled before its first step
            if served.server is not None:
                await served.server.stop(0)

    return start


@pytest.fixture
def dial(run_dir: Path) -> Dial:
    """Return a context manager that runs a dialer."""

    @asynccontextmanager
    async def start(
        credentials: Credentials | None, name: str = "dial"
    ) -> AsyncIterator[TlsDialer]:
        dialer = TlsDialer(directory=run_dir / name, credentials=credentials)
        task = asyncio.create_task(dialer.run())
        try:
            yield dialer
        finally:
            await stop(task)
            dialer.close()  # run() may have been cancelled before its first step
            assert list((run_dir / name).glob("*")) == []

    return start


async def who(channel: Any, timeout: float = 10) -> str:  # noqa: ASYNC109  # gRPC's own deadline
    reply: Awaitable[bytes] = channel.unary_unary("/t/Who")(b"", timeout=timeout)
    return (await reply).decode()


async def call(dialer: TlsDialer, target: str, **options: Any) -> str:
    """Open a channel for one call; return the caller's node id according to the server."""
    channel = dialer.channel(target, **options)
    try:
        return await who(channel)
    finally:
        await channel.close()
