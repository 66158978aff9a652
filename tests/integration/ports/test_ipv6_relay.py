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


@pytest.fixture
async def port() -> AsyncIterator[int]:
    relay = Ipv6Relay("::1")
    async with await asyncio.start_server(answer_at_the_end, "127.0.0.1", 0) as server:
        running = asyncio.create_task(relay.run())
        await asyncio.sleep(0)
        number = server.sockets[0].getsockname()[1]
        relay.open(("tcp", number), [None])
        try:
            if not relay.inodes:
                pytest.skip("this machine has no ::1")
            yield number
        finally:
            running.cancel()
            await asyncio.wait([running])


async def test_an_answer_arrives_after_a_half_close_and_surplus_clients_are_dropped(
    port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ipv6_relay, "MAX_FLOWS", 1)
    reader, writer = await asyncio.open_connection("::1", port)
    assert await reader.readline() == b"hello\n"
    surplus, surplus_writer = await asyncio.open_connection("::1", port)
    assert await surplus.read() == b""
    writer.write(data := bytes(range(256)) * 4096)
    writer.write_eof()
    assert await reader.read() == data
    for each in (writer, surplus_writer):
        each.close()
        await each.wait_closed()


async def test_a_udp_client_is_remembered_for_two_minutes_after_each_datagram(monkeypatch):
    loop = asyncio.get_running_loop()
    now = loop.time()
    monkeypatch.setattr(loop, "time", lambda: now)
    relay = Ipv6Relay("::1")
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
