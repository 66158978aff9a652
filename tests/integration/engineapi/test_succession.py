"""Requests that pass from one API server to the next. The test plays both of their ends."""

import asyncio
import contextlib
import random

import pytest
from support.waiting import until

from swarm.contract import EXEC_STREAMS_DIRECTORY
from swarm.net.sockets import listen_unix
from swarmctl.engineapi import server
from swarmctl.engineapi.transport import connection, succession

EXEC = f"/v1.44/exec/{'e' * 64}"
START = f"POST {EXEC}/start HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: tcp"
UPGRADED = b"HTTP/1.1 101 UPGRADED\r\n\r\n"
CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
EMPTY = b"HTTP/1.1 200 OK\r\nSwarm: inactive\r\nConnection: close\r\nContent-Length: 2\r\n\r\n{}"


class End:
    """One end of a connection."""

    def __init__(self, reader, writer, head=b""):
        self.reader = reader
        self.writer = writer
        self.head = head

    async def sends(self, data, other):
        self.writer.write(data)
        assert await other.reader.readexactly(len(data)) == data


class Host:
    """A series of API servers on one socket."""

    def __init__(self, folder, stack):
        self.folder = folder
        self.stack = stack
        self.listener = stack.enter_context(listen_unix(folder / "docker.sock"))
        self.requests = asyncio.Queue()
        self.tasks = []

    def start(self):
        folder = self.folder
        self.server = server.ApiServer(self.listener.dup(), folder / "none", [folder / "engine"])
        self.retired = asyncio.Event()
        self.tasks.append(asyncio.create_task(self.server.run(self.retired.set)))

    async def retire(self):
        self.server.retire()
        await self.retired.wait()

    async def replace(self):
        """Start another server, and wait until all earlier ones have ended."""
        await self.retire()
        self.start()
        await asyncio.gather(*self.tasks[:-1])

    async def accept(self, reader, writer):
        self.stack.callback(writer.close)
        head = await reader.readuntil(b"\r\n\r\n")
        if head.split()[1].endswith((b"/_ping", b"/version", b"/json")):
            writer.write(EMPTY)
            writer.close()
        else:
            self.requests.put_nowait(End(reader, writer, head))

    async def send(self, head):
        client = End(*await asyncio.open_unix_connection(self.folder / "docker.sock"))
        self.stack.callback(client.writer.close)
        client.writer.write(f"{head}\r\n\r\n".encode())
        return client

    async def connect(self, head, response=b""):
        """Send a request, and return the client's and the engine's end."""
        client = await self.send(head)
        engine = await self.requests.get()
        await engine.sends(response, client)
        return client, engine

    async def exec_result(self):
        client = await self.send(f"GET {EXEC}/json HTTP/1.0")
        return (await client.reader.read()).partition(b"\r\n\r\n")[2]


@pytest.fixture
async def host(tmp_path, monkeypatch):
    monkeypatch.setattr(connection, "STOP_SECONDS", 0)
    monkeypatch.setattr(server, "RETIRED_POLL_SECONDS", 0.005)
    with contextlib.ExitStack() as stack:
        host = Host(tmp_path, stack)
        stack.callback((await asyncio.start_unix_server(host.accept, tmp_path / "engine")).close)
        host.start()
        yield host
        for task in host.tasks:
            task.cancel()
        await asyncio.wait(host.tasks)


@pytest.mark.parametrize("head", [START, "PRI * HTTP/2.0"])
async def test_a_tunnel_moves_while_both_directions_are_congested(host, head):
    client, engine = await host.connect(head, UPGRADED)
    blocks = [random.Random(seed).randbytes(300_001) for seed in range(10)]
    client.writer.write(b"".join(blocks))
    client.writer.write_eof()
    engine.writer.write(b"".join(reversed(blocks)))
    for sent, received in zip(blocks, reversed(blocks), strict=True):
        await host.replace()
        assert await engine.reader.readexactly(len(sent)) == sent
        assert await client.reader.readexactly(len(received)) == received
    assert await engine.reader.read() == b""
    await host.replace()
    await engine.sends(b"after the end of the input", client)
    engine.writer.close()
    assert await client.reader.read() == b""
    assert await host.exec_result() == b"{}"


@pytest.mark.parametrize(
    ("head", "body"),
    [
        (CHUNKED, b"2\r\nab\r\n0\r\nA: b\r\n\r\n"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n", b"ab"),
    ],
)
async def test_a_response_moves_before_its_head_and_at_every_byte(host, head, body):
    client, engine = await host.connect("POST /containers/a/wait HTTP/1.1")
    for part in (head, *(bytes([byte]) for byte in body)):
        await host.replace()
        await engine.sends(part, client)
    client.writer.write(b"GET /images/json HTTP/1.0\r\n\r\n")
    assert (await client.reader.read()).endswith(b"{}")


async def test_an_upload_stays_with_its_server_until_it_is_complete(host):
    client, engine = await host.connect("POST /images/load HTTP/1.1\r\nContent-Length: 2")
    await client.sends(b"a", engine)
    await host.retire()
    host.start()
    await host.exec_result()
    await client.sends(b"b", engine)
    await host.tasks[0]
    await engine.sends(CHUNKED, client)


async def test_more_streams_move_than_fit_into_the_successors_queue(host, monkeypatch):
    monkeypatch.setattr(succession, "_MAX_MESSAGE", 4096)
    pairs = [await host.connect("GET /a/logs?follow=1 HTTP/1.1", CHUNKED) for _ in range(40)]
    await host.replace()
    for client, engine in pairs:
        await engine.sends(b"1\r\na\r\n", client)
        client.writer.close()
        assert await engine.reader.read() == b""


async def test_without_a_successor_a_retired_server_finishes_its_streams(host):
    client, engine = await host.connect(START, UPGRADED)
    await host.retire()
    await client.sends(b"in", engine)
    await engine.sends(b"out", client)
    engine.writer.close()
    await host.tasks[0]


async def test_a_server_ends_with_its_run_directory(host, monkeypatch):
    monkeypatch.setattr(server, "POLL_SECONDS", 0.01)
    client, _ = await host.connect(START, UPGRADED)
    await host.replace()
    host.folder.rename(f"{host.folder}-removed")
    await host.tasks[-1]
    assert await client.reader.read() == b""


@pytest.mark.parametrize("moves", [0, 2])
async def test_an_exec_that_was_cut_has_no_result(host, moves):
    client, _ = await host.connect(START, UPGRADED)
    for _ in range(moves):
        await host.replace()
    assert await host.exec_result() == b"{}"
    host.tasks[-1].cancel()
    await asyncio.wait(host.tasks)
    assert await client.reader.read() == b""
    host.start()
    assert b"may be incomplete" in await host.exec_result()


async def test_a_client_that_detaches_can_ask_for_the_result(host):
    client, _ = await host.connect(START, UPGRADED)
    await host.replace()
    client.writer.close()
    await until(lambda: not any((host.folder / EXEC_STREAMS_DIRECTORY).iterdir()))
    assert await host.exec_result() == b"{}"
