"""Persistent connections: framing, tunnels, clients that leave, and restarts of the API."""

import asyncio
import contextlib

import pytest
from aiohttp import web
from hypothesis import given
from hypothesis import strategies as st

from swarm.net.sockets import listen_unix
from swarmctl.engineapi.server import ApiServer
from swarmctl.engineapi.transport import connection, framing, proxy
from swarmctl.engineapi.transport.exchange import MAX_BODY


class Host:
    """The API in front of a web server that stands in for the engine."""

    def __init__(self, folder):
        self.folder = folder
        self.listener = listen_unix(folder / "docker.sock")
        self.paths = []
        self.entered = asyncio.Event()
        self.released = asyncio.Event()
        self.proceed = asyncio.Event()
        self.writers = []

    def start(self):
        self.server = ApiServer(self.listener.dup(), self.folder / "none", [self.folder / "engine"])
        self.task = asyncio.create_task(self.server.run())

    async def stop(self):
        self.task.cancel()
        await asyncio.wait({self.task})

    async def send(self, text):
        reader, writer = await asyncio.open_unix_connection(self.folder / "docker.sock")
        self.writers.append(writer)
        writer.write(text.replace("\n", "\r\n").encode())
        return reader, writer

    async def answer(self, request):
        name = request.path.rpartition("/")[2]
        if name in {"_ping", "version"}:
            return web.json_response({}, headers={"Swarm": "inactive"})
        self.paths.append(name)
        if name == "echo":
            return web.Response(body=await request.read())
        if name == "refuse":
            return web.Response(status=404, text="no")
        response = web.StreamResponse()
        if name != "slow":
            await response.prepare(request)
        if name == "crash":
            await response.write(b"half")
            request.transport.close()
        self.entered.set()
        try:
            await self.proceed.wait()
        finally:
            self.released.set()
        return response


@pytest.fixture
async def host(tmp_path):
    host = Host(tmp_path)
    server = web.Server(host.answer, handler_cancellation=True)
    engine = await asyncio.get_running_loop().create_unix_server(server, tmp_path / "engine")
    host.start()
    with host.listener, contextlib.closing(engine):
        yield host
        for writer in host.writers:
            writer.close()
        await host.stop()


async def read_response(reader):
    head = await reader.readuntil(b"\r\n\r\n")
    length = head.partition(b"Content-Length: ")[2].split()[0]
    return int(head.split()[1]), await reader.readexactly(int(length))


@pytest.mark.parametrize(
    ("first", "status"),
    [
        ("POST /echo HTTP/1.1\nContent-Length: 2\n\nab", 200),
        ("POST /echo HTTP/1.1\nTransfer-Encoding: chunked\n\n1\na\n0\nA: b\n\n", 200),
        ("GET /echo HTTP/1.0\nConnection: keep-alive\n\n\n", 200),
        ("POST /refuse HTTP/1.1\nConnection: Upgrade\nUpgrade: tcp\n\n", 404),
        ("POST /swarm/other HTTP/1.1\nContent-Length: 20\n\nGET /no HTTP/1.1\n\n", 404),
    ],
)
async def test_each_request_is_routed_separately(host, first, status):
    reader, _ = await host.send(f"{first}POST /swarm/init HTTP/1.1\n\nGET /echo HTTP/1.1\n\n")
    statuses = [(await read_response(reader))[0] for _ in range(3)]
    assert statuses == [status, 400, 200]
    assert set(host.paths) <= {"echo", "refuse"}


@pytest.mark.parametrize("leave", ["close", "write_eof"])
@pytest.mark.parametrize(
    "line", ["GET /events", "GET /containers/c/logs", "POST /wait", "POST /slow"]
)
async def test_a_silent_stream_is_released_when_its_client_leaves(host, line, leave, monkeypatch):
    monkeypatch.setattr(proxy, "HALF_CLOSE_SECONDS", 0)
    _, writer = await host.send(f"{line} HTTP/1.1\n\n")
    await host.entered.wait()
    assert not host.released.is_set()
    getattr(writer, leave)()
    await host.released.wait()


@pytest.mark.parametrize(
    "head",
    [
        "POST /echo HTTP/1.1\nContent-Length: 3",
        "POST /swarm/other HTTP/1.1\nContent-Length: 3",
        "POST /swarm/other HTTP/1.0\nConnection: keep-alive",
    ],
)
async def test_nothing_follows_a_request_whose_end_is_ambiguous(host, head):
    body = "1\na\n0\n\n"
    reader, _ = await host.send(
        f"{head}\nTransfer-Encoding: chunked\n\n{body}GET /refuse HTTP/1.1\n\n"
    )
    status, content = await read_response(reader)
    assert (status, content) == (200, b"a") if "echo" in head else status == 404
    assert await reader.read() == b""
    assert "refuse" not in host.paths


async def test_a_truncated_response_is_not_presented_as_complete(host):
    reader, _ = await host.send("GET /crash HTTP/1.1\n\nGET /echo HTTP/1.1\n\n")
    assert (await reader.read()).endswith(b"4\r\nhalf\r\n")


async def test_an_upload_that_is_refused_early_gets_its_answer(host):
    reader, _ = await host.send("POST /refuse HTTP/1.1\nContent-Length: 999999\n\nabc")
    assert (await reader.read()).endswith(b"Connection: close\r\n\r\nno")


async def test_the_size_of_a_body_is_limited(host):
    body = " " * (MAX_BODY + 1)
    reader, _ = await host.send(f"POST /swarm/init HTTP/1.1\nContent-Length: {len(body)}\n\n{body}")
    assert (await reader.read()).startswith(b"HTTP/1.1 413")


async def test_unfinished_headers_time_out(host, monkeypatch):
    monkeypatch.setattr(connection, "HEAD_SECONDS", 0.01)
    reader, _ = await host.send("GET /echo HTTP/1.1\n")
    assert await reader.read() == b""


async def test_connections_and_requests_survive_a_restart(host, monkeypatch):
    monkeypatch.setattr(connection, "STREAM_STOP_SECONDS", 60)
    idle = await host.send("GET /echo HTTP/1.1\n\n")
    await read_response(idle[0])
    busy = await host.send("POST /slow HTTP/1.1\n\n")
    await host.entered.wait()
    asyncio.get_running_loop().call_later(0.05, host.proceed.set)
    host.server.retire()
    await host.task
    assert (await busy[0].readuntil(b"\r\n\r\n0\r\n\r\n")).startswith(b"HTTP/1.1 200")
    for _, writer in (idle, busy):
        writer.write(b"POST /echo HTTP/1.1\r\nContent-Length: 5\r\n\r\nagain")
    host.start()
    for reader, _ in (idle, busy):
        assert await read_response(reader) == (200, b"again")


@given(st.lists(st.sampled_from([b"a", b"\r\n0\r\n\r\n", b"b" * 17])), st.integers(1, 40))
def test_the_end_of_a_chunked_body_is_found_wherever_it_is_split(chunks, step):
    data = b"".join(b"%x;a\r\n%b\r\n" % (len(chunk), chunk) for chunk in chunks)
    data += b"0\r\nTrailer: 1\r\n\r\n"
    body = framing.chunked_body()
    for start in range(0, len(data), step):
        assert not framing.is_complete(body)
        framing.advance(body, data[start : start + step])
    assert framing.is_complete(body)
