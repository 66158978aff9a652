"""Requests that are not for the swarm reach the host's engine unchanged, whatever they carry."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path

import grpc
import pytest

from swarmctl.engineapi.server import ApiServer
from swarmctl.engineapi.transport.exchange import MAX_PARAMETERS
from swarmctl.engineapi.transport.head import MAX_HEAD, MAX_HEADERS

VERSION = b'{"ApiVersion": "1.41", "MinAPIVersion": "1.12"}'


@dataclass
class Stand:
    """An engine in place of dockerd that keeps what it receives, and the socket in front of it."""

    path: Path
    heads: list[str] = field(default_factory=list)
    received: bytes = b""

    async def answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        if "/_ping" in head or "/version" in head:
            body = VERSION if "/version" in head else b"OK"
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n" % len(body))
            writer.write(b"Swarm: inactive\r\nConnection: close\r\n\r\n" + body)
        else:
            self.heads.append(head)
            writer.write(b"HTTP/1.1 101 Upgraded\r\n\r\n")
            if "Upgrade" in head:
                self.received = await reader.read()  # until the client has sent everything
            writer.write(self.received[::-1])
        writer.close()

    async def ask(self, head: str, body: bytes = b"") -> bytes:
        return await self.send(head.replace("\n", "\r\n") + "\r\n\r\n", body)

    async def send(self, head: str, body: bytes = b"") -> bytes:
        reader, writer = await asyncio.open_unix_connection(self.path)
        writer.write(head.encode() + body)
        await writer.drain()
        writer.write_eof()
        data = await reader.read()
        writer.close()
        return data


@pytest.fixture
async def stand(tmp_path: Path) -> AsyncIterator[Stand]:
    stand = Stand(tmp_path / "docker.sock")
    engine = await asyncio.start_unix_server(stand.answer, tmp_path / "engine.sock")
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(str(stand.path))
    listener.listen()
    server = ApiServer(listener, tmp_path / "none.sock", [tmp_path / "engine.sock"])
    running = asyncio.create_task(server.run())
    async with asyncio.timeout(20):
        yield stand
    running.cancel()
    await asyncio.wait({running})
    engine.close()


async def test_an_engine_that_has_just_returned_is_asked_in_its_own_version(
    stand: Stand, tmp_path: Path
) -> None:
    away = (tmp_path / "engine.sock").rename(tmp_path / "away.sock")
    await stand.ask("GET /v1.50/images/json HTTP/1.1\nHost: x\nConnection: close")
    away.rename(tmp_path / "engine.sock")
    await stand.ask("GET /v1.50/images/json HTTP/1.1\nHost: x\nConnection: close")
    assert [head.split()[1] for head in stand.heads] == ["/v1.41/images/json"]


async def test_both_directions_pass_unchanged(stand: Stand) -> None:
    """Also after the client has sent everything, as in ``echo x | docker run -i``."""
    body = bytes(range(256)) * 20_000
    answer = await stand.ask("POST /v1.50/exec/x/start HTTP/1.1\nConnection: Upgrade", body)
    assert stand.received == body
    assert answer == b"HTTP/1.1 101 Upgraded\r\n\r\n" + body[::-1]


async def test_the_engine_cannot_mistake_a_body_for_another_request(stand: Stand) -> None:
    head = "POST /build HTTP/1.0\nConnection: keep-alive, upgrade\nTransfer-Encoding: chunked"
    await stand.ask(head, b"0\r\n\r\n")
    assert "keep-alive" not in stand.heads[0]
    assert "\r\nConnection: close\r\n" in stand.heads[0]


async def test_the_engine_is_asked_in_its_own_version_and_for_one_answer(stand: Stand) -> None:
    await stand.ask("GET /v1.50/images/json?all=1 HTTP/1.1\nHost: x\nConnection: keep-alive")
    await stand.ask("GET /images/json HTTP/1.1\nHost: x")
    first, second = stand.heads
    assert first.startswith("GET /v1.41/images/json?all=1 HTTP/1.1\r\nHost: x\r\n")
    assert second.startswith("GET /v1.41/images/json HTTP/1.1\r\n")
    for head in stand.heads:
        assert head.lower().count("connection:") == 1
        assert "\r\nConnection: close\r\n" in head


@pytest.mark.parametrize(
    ("line", "status", "text"),
    [
        ("GET /v1.99/info HTTP/1.1", 400, "client version 1.99 is too new. Maximum supported"),
        ("GET /v1.2/images/json HTTP/1.1", 400, "client version 1.2 is too old. Minimum"),
        ("GET /services/x/y HTTP/1.1", 404, "page not found"),
        ("GET /nodes HTTP/1.1", 503, "the daemon cannot be reached"),  # to the swarm's daemon
        ("DELETE /v1.41/%73ervices/x HTTP/1.1", 503, "the daemon cannot be reached"),
        pytest.param(f"GET /{'x' * MAX_HEAD} HTTP/1.1", 431, "too large", id="long"),
        pytest.param("GET / HTTP/1.1" + "\nA: b" * MAX_HEADERS, 431, "1000 headers", id="headers"),
        pytest.param(f"GET /events?{'a&' * MAX_PARAMETERS} HTTP/1.1", 400, "parameters", id="many"),
        ("GET /containers/json", 400, "malformed request line"),
        pytest.param(f"GET / HTTP/1.1\nA:{' ' * 60_000}\0", 400, "control character", id="blanks"),
        ("POST /build HTTP/1.1\nContent-Length: 1\nContent-Length: 2", 400, "malformed"),
        ("POST .0/networks/prune HTTP/1.1", 400, "must begin with a slash"),
        ("GET", 400, "malformed request line"),
    ],
)
async def test_refusals_are_json(stand: Stand, line: str, status: int, text: str) -> None:
    head, _, body = (await stand.ask(f"{line}\nHost: x")).partition(b"\r\n\r\n")
    assert head.startswith(f"HTTP/1.1 {status}".encode())
    assert b"\r\nContent-Type: application/json\r\n" in head + b"\r\n"
    assert text in body.decode()
    assert not stand.heads


async def test_without_an_engine_the_refusal_says_what_to_do(stand: Stand) -> None:
    (stand.path.parent / "engine.sock").unlink()
    answer = await stand.ask("GET /images/json HTTP/1.1\nHost: x")
    assert answer.startswith(b"HTTP/1.1 503")
    assert b"install Docker or Podman" in answer


@pytest.mark.parametrize(
    "prefix",
    ["/v1.44.0", "/v1", "/v1.0044", "/v.", "/v1.44.", "http://x/v1.44", "http:", "/%761.44"],
)
async def test_no_spelling_of_a_swarm_route_reaches_the_engine(stand: Stand, prefix: str) -> None:
    assert b"invalid JSON" in await stand.ask(f"POST {prefix}/swarm/init HTTP/1.1\nHost: x")
    assert not stand.heads


@pytest.mark.parametrize("end", ["\r\n\n", "\n\n", "\r\n\r\n"])
async def test_a_bare_request_line_is_answered(stand: Stand, end: str) -> None:
    assert (await stand.send(f"GET /ui/page.js HTTP/1.0{end}")).startswith(b"HTTP/1.0 200")
    await stand.send(f"GET /v4.3.1/images/a%2Fb/json?é HTTP/1.0{end}")
    line = "GET /v1.41/images/a%2Fb/json?%C3%A9 HTTP/1.0"
    assert stand.heads == [f"{line}\r\nHost: swarm\r\nConnection: close\r\n\r\n"]


async def test_a_request_with_two_kinds_of_framing_loses_its_length(stand: Stand) -> None:
    await stand.ask("POST /build HTTP/1.1\nContent-Length: 3\nTransfer-Encoding: chunked")
    assert "Transfer-Encoding: chunked" in stand.heads[0]
    assert "content-length" not in stand.heads[0].lower()


async def test_grpc_reaches_an_engine_that_speaks_http2(stand: Stand, tmp_path: Path) -> None:
    async def reverse(requests, _context):
        async for request in requests:
            yield request[::-1]

    methods = {"Session": grpc.stream_stream_rpc_method_handler(reverse)}
    engine = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("Control", methods)])
    engine.add_insecure_port(f"unix:{tmp_path}/engine.sock")
    await engine.start()
    try:
        async with grpc.aio.insecure_channel(f"unix:{stand.path}") as channel:
            call = channel.stream_stream("/Control/Session")()
            for message in (b"ab", bytes(range(256)) * 4000):
                await call.write(message)
                assert await call.read() == message[::-1]
            await call.done_writing()
            assert await call.code() is grpc.StatusCode.OK
    finally:
        await engine.stop(None)
