"""The relay from IPv6 clients to a published IPv4 port, on this machine's loopback addresses."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator

import pytest

from agent.ports import ipv6_relay
from agent.ports.ipv6_relay import Ipv6Relay


async def answer_at_the_end(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.closing(writer), contextlib.suppress(OSError):
        writer.write(b"hello\n")
        writer.write(await reader.read())
        await writer.drain()


SLOTS = 4


@pytest.fixture
async def ports(monkeypatch) -> AsyncIterator[list[int]]:
    monkeypatch.setattr(ipv6_relay, "MAX_FLOWS", SLOTS)
    relay = Ipv6Relay("::1", held=lambda *_: None)
    running = asyncio.create_task(relay.run())
    await asyncio.sleep(0)
    async with contextlib.AsyncExitStack() as servers:
        numbers = []
        for _ in range(2):
            server = await asyncio.start_server(answer_at_the_end, "127.0.0.1", 0)
            await servers.enter_async_context(server)
            numbers.append(server.sockets[0].getsockname()[1])
            relay.open(("tcp", numbers[-1]), [None])
        try:
            if not relay.inodes:
                pytest.skip("this machine has no ::1")
            relay.open(("udp", numbers[0]), [None])
            yield numbers
        finally:
            running.cancel()
            await asyncio.wait([running])


@pytest.fixture
async def connect():
    """Return a function that opens a connection, and returns its streams and the greeting."""
    with contextlib.ExitStack() as writers:

        async def connect(port):
            reader, writer = await asyncio.open_connection("::1", port)
            writers.callback(writer.close)
            return reader, writer, await reader.readline()

        yield connect


async def test_a_client_may_use_all_slots_and_keeps_them_when_it_asks_for_more(ports, connect):
    held = [await connect(ports[0]) for _ in range(SLOTS)]
    *_, greeting = await connect(ports[0])
    assert greeting == b""
    for reader, writer, _ in held:
        writer.write(data := bytes(range(256)) * 4096)
        writer.write_eof()
        assert await reader.read() == data


async def test_connections_to_one_port_do_not_block_another(ports, connect):
    held = [await connect(ports[0]) for _ in range(SLOTS)]
    greetings = [(await connect(ports[1]))[2] for _ in range(3)]
    assert greetings == [b"hello\n", b"hello\n", b""]
    for reader, _, _ in held[:2]:
        with pytest.raises(ConnectionResetError):
            await reader.read()
    for reader, writer, _ in held[2:]:
        writer.write(b"still here")
        writer.write_eof()
        assert await reader.read() == b"still here"


async def test_udp_clients_do_not_block_tcp(ports, connect):
    with contextlib.ExitStack() as sockets:
        server = sockets.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
        server.setblocking(False)
        server.bind(("127.0.0.1", ports[0]))
        for _ in range(SLOTS):
            client = sockets.enter_context(socket.socket(socket.AF_INET6, socket.SOCK_DGRAM))
            client.sendto(b"?", ("::1", ports[0]))
            await asyncio.get_running_loop().sock_recv(server, 1)
        greetings = [(await connect(ports[0]))[2] for _ in range(3)]
    assert greetings == [b"hello\n", b"hello\n", b""]


async def test_a_udp_client_is_remembered_for_two_minutes_after_each_datagram(monkeypatch):
    loop = asyncio.get_running_loop()
    now = loop.time()
    monkeypatch.setattr(loop, "time", lambda: now)
    relay = Ipv6Relay("::1", held=lambda *_: None)
    running = asyncio.create_task(relay.run())
    await asyncio.sleep(0)
    with (
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server,
        socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as client,
    ):
        server.setblocking(False)
        client.setblocking(False)
        server.bind(("127.0.0.1", 0))
        number = server.getsockname()[1]
        relay.open(("udp", number), [None])
        sources = set()
        for _ in range(3):
            client.sendto(b"register", ("::1", number))
            _, source = await loop.sock_recvfrom(server, 9)
            sources.add(source)
            now += 120
            for _ in range(5):  # Let any timer that is due end its flow.
                await asyncio.sleep(0)
        assert sources == {source}
        server.sendto(b"call", source)
        assert await loop.sock_recv(client, 9) == b"call"
    running.cancel()
    await asyncio.wait([running])
