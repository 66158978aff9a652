"""Calls between local processes that bypass gRPC."""

from __future__ import annotations

import asyncio
import contextlib

import pytest
from structlog.testing import capture_logs
from support.waiting import until

from swarm.errors import InvariantError, UnavailableError
from swarm.net.direct_reads import MAX_CONNECTIONS, ReadClient, serve_reads


class Server:
    def __init__(self, path):
        self.path = path
        self.calls = []
        self.proceed = asyncio.Event()

    async def start(self):
        self._task = asyncio.create_task(serve_reads(self.path, self._answer))
        await until(self.path.exists)

    async def stop(self):
        self._task.cancel()
        await asyncio.wait({self._task})

    async def _answer(self, method, request):
        self.calls.append(method)
        if method == "Refuse":
            raise UnavailableError("no")
        if method == "Break":
            raise InvariantError("a bug")
        if method == "Wait":
            await self.proceed.wait()
        return bytes(8 << 20) if method == "Large" else request


@pytest.fixture
async def server(tmp_path_factory):
    server = Server(tmp_path_factory.mktemp("r") / "reads.sock")
    await server.start()
    yield server
    await server.stop()


@pytest.fixture
async def client(server):
    with contextlib.closing(ReadClient(server.path)) as client:
        yield client


def totals(logs, reason):
    return [line["total"] for line in logs if line.get("reason") == reason]


async def test_fallbacks_are_counted_by_reason_and_a_bug_is_logged(server, client):
    with capture_logs() as logs:
        for method in ["Echo", *(7 * ["Refuse"]), "Break"]:
            await client.call(method, b"")
        await server.stop()
        await client.call("Echo", b"")
    assert totals(logs, "UNAVAILABLE") == [1, 2, 4]
    assert totals(logs, "CLOSED_BY_SERVER") == [1, 2, 4, 8]
    assert totals(logs, "INTERNAL") == totals(logs, "CANNOT_CONNECT") == [1]
    assert [line["event"] for line in logs if line["log_level"] == "error"] == ["read.failed"]


async def test_only_the_owner_can_connect(server):
    assert server.path.stat().st_mode & 0o777 == 0o600


async def test_a_refusal_differs_from_an_empty_response(client):
    assert await client.call("Refuse", b"") is None
    assert await client.call("Echo", b"") == b""


async def test_a_client_follows_a_restart(server, client):
    assert await client.call("Echo", b"a") == b"a"
    await server.stop()
    assert not server.path.exists()
    assert [await client.call("Echo", b"b") for _ in range(2)] == [None, None]
    await server.start()
    assert await client.call("Echo", b"c") == b"c"


async def test_the_response_to_a_cancelled_call_is_dropped(server, client):
    call = asyncio.create_task(client.call("Wait", b"old"))
    await until(lambda: server.calls)
    call.cancel()
    await asyncio.wait({call})
    server.proceed.set()
    assert await client.call("Echo", b"new") == b"new"


async def test_calls_beyond_the_limit_are_left_to_grpc(server, client):
    requests = [bytes([number]) for number in range(MAX_CONNECTIONS)]
    calls = asyncio.gather(*(client.call("Wait", request) for request in requests))
    await until(lambda: len(server.calls) == MAX_CONNECTIONS)
    with capture_logs() as logs:
        assert await client.call("Echo", b"") is None
    assert totals(logs, "TOO_MANY_CONNECTIONS") == [1]
    server.proceed.set()
    assert await calls == requests


async def test_a_client_that_does_not_read_holds_one_response_and_delays_nobody(server, client):
    _, writer = await asyncio.open_unix_connection(server.path)
    with contextlib.closing(writer):
        writer.write(10 * b"\5\0\0\0\0Large")
        await until(lambda: server.calls)
        assert len(await client.call("Large", b"")) == 8 << 20
        assert server.calls == ["Large", "Large"]
