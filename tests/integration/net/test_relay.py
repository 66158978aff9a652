"""Tests of relaying between two connections, and of TLS connections."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import random
import socket
import ssl
import weakref
from collections.abc import Iterator
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
import uvloop
from support.security.certificates import MANAGER, WORKER, Cluster
from support.waiting import until

from swarm.identity.certs import Role
from swarm.net.relay import WRITE_HIGH, RelayConnection, TlsConnection, relay
from swarm.net.tls import TlsFault, classify, client_context, explain, server_context

MIB = 1 << 20


class Pairs:
    """Two socket pairs joined by the relay: ``left``, ``inner[0]``, ``inner[1]``, ``right``."""

    def __init__(self) -> None:
        self.left, first = socket.socketpair()
        second, self.right = socket.socketpair()
        self.inner = (first, second)
        for sock in (self.left, first, second, self.right):
            sock.setblocking(False)

    async def connections(self) -> tuple[RelayConnection, RelayConnection]:
        one, other = RelayConnection(), RelayConnection()
        await one.adopt(self.inner[0])
        await other.adopt(self.inner[1])
        return one, other


@pytest.fixture
def pairs() -> Iterator[Pairs]:
    made = Pairs()
    yield made
    made.left.close()
    made.right.close()


async def test_cancelled_adoption_closes_the_socket(pairs: Pairs) -> None:
    pairs.inner[1].close()
    connection = RelayConnection()
    task = asyncio.create_task(connection.adopt(pairs.inner[0]))
    await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait({task})
    connection.abort()
    assert await asyncio.get_running_loop().sock_recv(pairs.left, 1) == b""


async def test_slow_reader_stops_the_sender(pairs: Pairs) -> None:
    loop = asyncio.get_running_loop()
    data = random.Random(3).randbytes(32 * MIB)
    one, other = await pairs.connections()
    async with asyncio.timeout(30), asyncio.TaskGroup() as group:
        relaying = group.create_task(relay(one, other))
        sending = group.create_task(loop.sock_sendall(pairs.left, data))
        await until(lambda: other.transport.get_write_buffer_size() > WRITE_HIGH)
        for _ in range(100):
            await asyncio.sleep(0)
        assert one.received < 4 * MIB
        assert other.transport.get_write_buffer_size() < WRITE_HIGH + MIB
        received = bytearray()
        while len(received) < len(data):
            received += await loop.sock_recv(pairs.right, MIB)
        await sending
        assert received == data
        pairs.left.close()
        assert await relaying is False


@pytest.mark.parametrize("sender", ["left", "right"])
async def test_data_is_delivered_before_the_connection_closes(pairs: Pairs, sender: str) -> None:
    loop = asyncio.get_running_loop()
    source, target = pairs.left, pairs.right
    if sender == "right":
        source, target = target, source
    await loop.sock_sendall(source, b"last words")
    source.close()
    task = asyncio.create_task(relay(*await pairs.connections()))
    received = b""
    while data := await loop.sock_recv(target, 100):
        received += data
    assert received == b"last words"
    assert await task is False


async def test_connections_are_closed_after_their_lifetime(pairs: Pairs) -> None:
    connections = await pairs.connections()
    await asyncio.get_running_loop().sock_sendall(pairs.left, b"x")
    assert await relay(*connections, first_byte=10, lifetime=0.05) is True
    assert all(each.transport.is_closing() for each in connections)


async def test_first_byte_must_come_from_the_outer_connection(pairs: Pairs) -> None:
    connections = await pairs.connections()
    await asyncio.get_running_loop().sock_sendall(pairs.right, b"hello?")
    assert await relay(*connections, first_byte=0.05) is True


async def test_connection_closed_before_the_relay_starts(pairs: Pairs) -> None:
    one, other = await pairs.connections()
    one.abort()
    await one.closed
    async with asyncio.timeout(5):
        assert await relay(one, other) is False
    assert await asyncio.get_running_loop().sock_recv(pairs.right, 1) == b""


# TLS, without sockets


class Transport(asyncio.Transport):
    """Keeps the written data until :meth:`take` is called."""

    def __init__(self) -> None:
        super().__init__()
        self.written = bytearray()
        self.closing = self.paused = False

    def take(self) -> bytes:
        data = bytes(self.written)
        self.written.clear()
        return data

    def write(self, data: Any) -> None:
        self.written += data

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass

    def get_write_buffer_size(self) -> int:
        return 0

    def pause_reading(self) -> None:
        self.paused = True

    def resume_reading(self) -> None:
        self.paused = False

    def is_closing(self) -> bool:
        return self.closing

    def close(self) -> None:
        self.closing = True

    abort = close


def connected(connection: RelayConnection) -> Transport:
    transport = Transport()
    connection.connection_made(transport)
    return transport


class TlsPair:
    """A client and a server with their transports.

    ``exchange`` delivers data in pieces of ``size``.
    """

    def __init__(self, client: ssl.SSLContext, server: ssl.SSLContext, size: int = 10_000) -> None:
        self.client = TlsConnection(client, server_side=False, server_name="swarm-manager")
        self.server = TlsConnection(server, server_side=True)
        self.size = size
        self.server_transport = connected(self.server)
        self.client_transport = connected(self.client)
        self.exchange()

    def exchange(self) -> None:
        while self._deliver(self.client_transport, self.server) | self._deliver(
            self.server_transport, self.client
        ):
            pass

    def _deliver(self, source: Transport, target: TlsConnection) -> bool:
        data = source.take()
        for start in range(0, len(data), self.size):
            target.data_received(data[start : start + self.size])
        return bool(data)


def contexts(
    cluster: Cluster, version: ssl.TLSVersion = ssl.TLSVersion.TLSv1_3
) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    client = client_context(cluster.member(Role.WORKER, WORKER))
    client.minimum_version = client.maximum_version = version
    return client, server_context(cluster.member(Role.MANAGER, MANAGER))


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
@pytest.mark.parametrize("size", [1, 7, 1500, 1 << 20])
@pytest.mark.long
async def test_tls_data_can_arrive_in_pieces(
    cluster: Cluster, version: ssl.TLSVersion, size: int
) -> None:
    pair = TlsPair(*contexts(cluster, version), size)
    client, server = pair.client, pair.server
    await asyncio.gather(client.handshake(1), server.handshake(1))
    assert pair.client_transport.paused
    assert pair.server_transport.paused
    client.write(b"early data")
    pair.exchange()
    inner = RelayConnection(), RelayConnection()
    transports = tuple(map(connected, inner))
    for one, other in zip((client, server), inner, strict=True):
        one.connect_to(other)
        other.connect_to(one)
    assert pair.server_transport.paused is False
    assert transports[1].take() == b"early data"
    data = random.Random(size).randbytes(50_000 if size < 10 else 5 * MIB)
    client.write(data)
    server.write(data[::-1])
    pair.exchange()
    assert transports[1].take() == data
    assert transports[0].take() == data[::-1]
    assert server.session.getpeercert(binary_form=True)
    client.close()
    pair.exchange()
    assert pair.client_transport.closing
    assert pair.server_transport.closing
    assert server.error is None


async def test_client_receives_the_alert_of_a_failed_handshake(
    cluster: Cluster, foreign: Cluster
) -> None:
    """With TLS 1.3 it arrives after the client's own handshake."""
    other = replace(foreign.member(Role.WORKER, WORKER), root_pem=cluster.root.cert_pem)
    pair = TlsPair(client_context(other), contexts(cluster)[1])
    await pair.client.handshake(1)
    with pytest.raises(ssl.SSLCertVerificationError):
        await pair.server.handshake(1)
    assert isinstance(pair.client.error, ssl.SSLError)
    assert classify(pair.client.error) == "rejected_by_peer"
    assert pair.client_transport.closing
    pair.server.write(b"nothing after an alert")
    assert pair.server_transport.take() == b""


@pytest.mark.parametrize("seed", range(20))
async def test_damaged_records_close_the_connection(cluster: Cluster, seed: int) -> None:
    rng = random.Random(seed)
    pair = TlsPair(*contexts(cluster))
    inner = RelayConnection()
    transport = connected(inner)
    pair.server.connect_to(inner)
    data = rng.randbytes(40_000)
    pair.client.write(data)
    records = bytearray(pair.client_transport.take())
    records[rng.randrange(5, len(records))] ^= 1 << rng.randrange(8)
    with contextlib.suppress(OSError):
        pair.server.data_received(bytes(records))
    assert data.startswith(transport.take())
    assert pair.server.received < len(data)


async def test_failed_handshakes(cluster: Cluster) -> None:
    server = TlsConnection(contexts(cluster)[1], server_side=True)
    connected(server)
    with pytest.raises(TimeoutError):
        await server.handshake(0.01)
    for error in (None, BrokenPipeError("gone")):
        server = TlsConnection(contexts(cluster)[1], server_side=True)
        connected(server)
        server.connection_lost(error)
        with pytest.raises(ConnectionError):
            await server.handshake(1)


async def test_closed_connections_are_freed_at_once(pairs: Pairs) -> None:
    """The garbage collector may take days to reach an old connection and its TLS buffers."""
    one, other = await pairs.connections()
    one.on_data = one.on_closed = one.abort
    references = weakref.ref(one), weakref.ref(other)
    gc.disable()
    try:
        pairs.left.close()
        await relay(one, other)
        del one, other
        await until(lambda: not any(each() for each in references))
    finally:
        gc.enable()


async def test_half_open_connection_still_gets_its_answer(pairs: Pairs) -> None:
    loop = asyncio.get_running_loop()
    one, other = RelayConnection(), RelayConnection()
    one.half_open = True
    await one.adopt(pairs.inner[0])
    await other.adopt(pairs.inner[1])
    task = asyncio.create_task(relay(one, other))
    pairs.left.shutdown(socket.SHUT_WR)
    assert await loop.sock_recv(pairs.right, 1) == b""
    await loop.sock_sendall(pairs.right, b"answer")
    pairs.right.close()
    assert await loop.sock_recv(pairs.left, 100) == b"answer"
    assert await task is False


def test_a_paced_handshake_ends_with_its_cancelled_connection(cluster):
    async def cancel_after(iterations):
        steps = []
        pacer = SimpleNamespace(add=steps.append)
        server = TlsConnection(contexts(cluster)[1], server_side=True, pacer=pacer)
        with socket.create_server(("127.0.0.1", 0)) as listener:
            far = socket.create_connection(listener.getsockname())
            near, _ = listener.accept()
        with near, far:
            far.send(b"\x16")
            adopting = asyncio.create_task(server.adopt(near))
            for _ in range(iterations):
                await asyncio.sleep(0)
            adopting.cancel()
            await asyncio.wait({adopting})
            server.abort()
            for step in steps:
                step()
        return len(steps)

    assert sum(uvloop.run(cancel_after(iterations)) for iterations in range(8))


def test_a_timeout_names_the_port_that_was_dialled():
    assert " 4567/tcp" in explain(TlsFault.TIMEOUT, "[2001:db8::1]:4567", None, TimeoutError())
