"""Tests of the client side: verifying managers, explaining failures, and transferring data."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import random
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
import structlog.testing
from support.harness.ports import free_port
from support.security.certificates import MANAGER, WORKER, Cluster
from support.waiting import until

from swarm.errors import (
    ExhaustedError,
    HostError,
    InvalidArgumentError,
    PreconditionError,
    UnavailableError,
)
from swarm.identity.certs import MANAGER_NAME, ROOT_NAME, Credentials, Role
from swarm.net import dialer as dialer_module
from swarm.net import grpc_options, relay
from swarm.net.dialer import DialError, TlsDialer
from swarm.net.sockets import connect_unix
from swarm.net.tls import TlsFault, server_context
from tests.integration.net.conftest import Dial, Serve, call, stop, who

MIB = 1 << 20
UNLIMITED = [("grpc.max_send_message_length", -1), ("grpc.max_receive_message_length", -1)]


async def failure(dialer: TlsDialer, target: str, server_name: str = MANAGER_NAME) -> DialError:
    """Make a call that must fail, and return the reason."""
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call(dialer, target, server_name=server_name)
    assert caught.value.code() == grpc.StatusCode.UNAVAILABLE
    error = dialer.last_error(target)
    assert error is not None
    assert target in str(error)
    return error


def unused_target() -> str:
    return f"127.0.0.1:{free_port()}"


def connections_to(port: int) -> int:
    """Count the established TCP connections to a port on loopback."""
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()]
    return len({row[1] for row in rows if row[2:4] == [f"0100007F:{port:04X}", "01"]})


# Verification


@pytest.mark.parametrize("name", [MANAGER_NAME, ROOT_NAME])
async def test_managers_have_two_names(
    serve: Serve, dial: Dial, manager: Credentials, worker: Credentials, name: str
) -> None:
    async with serve(manager) as served, dial(worker) as dialer:
        assert await call(dialer, served.target, server_name=name) == WORKER
        assert dialer.last_error(served.target) is None


async def test_worker_certificates_are_not_for_managers(
    serve: Serve, dial: Dial, cluster: Cluster, worker: Credentials
) -> None:
    async with serve(cluster.member(Role.WORKER, "x" * 25)) as served, dial(worker) as dialer:
        for name in (MANAGER_NAME, ROOT_NAME):
            error = await failure(dialer, served.target, name)
            assert error.fault is TlsFault.WRONG_NAME
            assert "is not a manager" in str(error)
        assert served.callers == []


async def test_manager_of_another_cluster(
    serve: Serve, dial: Dial, foreign: Cluster, worker: Credentials
) -> None:
    async with serve(foreign.member(Role.MANAGER, MANAGER)) as served, dial(worker) as dialer:
        error = await failure(dialer, served.target)
        assert error.fault is TlsFault.FOREIGN
        assert "certificate of another cluster" in str(error)


async def test_manager_with_an_expired_certificate(
    serve: Serve, dial: Dial, cluster: Cluster, worker: Credentials
) -> None:
    issued, validity = datetime.now(UTC) - timedelta(hours=9), timedelta(hours=2)
    expired = cluster.member(Role.MANAGER, MANAGER, now=issued, validity=validity)
    async with serve(expired) as served, dial(worker) as dialer:
        error = await failure(dialer, served.target)
        assert error.fault is TlsFault.EXPIRED
        assert "expired" in str(error)


async def test_docker_manager_during_a_root_rotation(
    serve: Serve, dial: Dial, cluster: Cluster, worker: Credentials
) -> None:
    renewed = cluster.rotating().member(Role.MANAGER, MANAGER)
    old_root = replace(renewed, root_pem=cluster.root.cert_pem)
    async with serve(old_root) as served, dial(worker) as dialer:
        assert await call(dialer, served.target) == WORKER
        assert dialer.last_error(served.target) is None


async def test_other_servers_are_rejected_during_a_root_rotation(
    serve: Serve, dial: Dial, cluster: Cluster, foreign: Cluster, worker: Credentials
) -> None:
    issued, validity = datetime.now(UTC) - timedelta(hours=9), timedelta(hours=2)
    rotating = cluster.rotating()
    expired = rotating.member(Role.MANAGER, MANAGER, now=issued, validity=validity)
    for credentials, fault in (
        (cluster.rotating(by=foreign.root).member(Role.MANAGER, MANAGER), TlsFault.FOREIGN),
        (rotating.member(Role.WORKER, "x" * 25), TlsFault.WRONG_NAME),
        (expired, TlsFault.EXPIRED),
    ):
        async with serve(credentials) as served, dial(worker) as dialer:
            assert (await failure(dialer, served.target)).fault is fault
            assert served.callers == []


async def test_manager_rejects_our_certificate(
    serve: Serve, dial: Dial, cluster: Cluster, foreign: Cluster, manager: Credentials
) -> None:
    """With TLS 1.3 the client learns it only after its handshake."""
    other = replace(foreign.member(Role.WORKER, WORKER), root_pem=cluster.root.cert_pem)
    async with serve(manager) as served, dial(other) as dialer:
        error = await failure(dialer, served.target)
        assert error.fault is TlsFault.REJECTED
        assert "does not accept this node's certificate" in str(error)


async def test_manager_without_alpn(
    serve: Serve, dial: Dial, manager: Credentials, worker: Credentials
) -> None:
    """Docker engines before 28 do not select ALPN after a renewal."""
    context = server_context(manager)
    context.set_alpn_protocols(["unknown"])
    async with serve(manager) as served, dial(worker) as dialer:
        served.listener._context = context
        assert await call(dialer, served.target) == WORKER


# Servers that are no managers


async def test_no_server(dial: Dial, worker: Credentials) -> None:
    async with dial(worker) as dialer:
        error = await failure(dialer, unused_target())
        assert error.fault is TlsFault.REFUSED
        assert str(error).startswith("connection refused by")
        assert isinstance(error.__cause__, ConnectionRefusedError)


@asynccontextmanager
async def plain_server(
    handle: Callable[[asyncio.StreamReader, asyncio.StreamWriter], Any],
) -> AsyncIterator[str]:
    async def run(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            await handle(reader, writer)
            writer.close()
            await writer.wait_closed()

    server = await asyncio.start_server(run, "127.0.0.1", 0)
    try:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    finally:
        server.close()
        await server.wait_closed()


async def test_http_server(dial: Dial, worker: Credentials) -> None:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(10)
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        await writer.drain()
        await reader.read()

    async with plain_server(answer) as target, dial(worker) as dialer:
        error = await failure(dialer, target)
        assert error.fault is TlsFault.NOT_TLS
        assert "not a swarm manager" in str(error)


async def test_server_that_closes_the_connection(dial: Dial, worker: Credentials) -> None:
    async with plain_server(lambda reader, _: reader.read(10)) as target, dial(worker) as dialer:
        assert (await failure(dialer, target)).fault is TlsFault.RESET


async def test_server_that_does_not_answer(
    dial: Dial, worker: Credentials, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dialer_module, "HANDSHAKE_TIMEOUT", 0.2)
    async with plain_server(lambda reader, _: reader.read()) as target, dial(worker) as dialer:
        error = await failure(dialer, target)
        assert error.fault is TlsFault.TIMEOUT
        assert "accepts connections, but has not answered" in str(error)


async def test_invalid_host_name(dial: Dial, worker: Credentials) -> None:
    async with dial(worker) as dialer:
        error = await failure(dialer, f"{'x' * 70}.invalid:2377")
        assert error.fault in {TlsFault.UNRESOLVED, TlsFault.PROTOCOL}


async def test_repeated_failures_are_logged_once(dial: Dial, worker: Credentials) -> None:
    target = unused_target()
    with structlog.testing.capture_logs() as logs:
        async with dial(worker) as dialer:
            for _ in range(3):
                await failure(dialer, target)
    assert [line["event"] for line in logs].count("dialer.connection.refused") == 1


# Channels


async def test_unverified_channel_without_roots(serve: Serve, dial: Dial, foreign: Cluster) -> None:
    async with serve(foreign.member(Role.MANAGER, MANAGER)) as served, dial(None) as dialer:
        channel = dialer.unverified_channel(served.target)
        assert await who(channel) == "nobody"
        await channel.close()
        with pytest.raises(PreconditionError, match="no root CA"):
            dialer.channel(served.target)


async def test_unverified_channel_sends_no_certificate(
    serve: Serve, dial: Dial, manager: Credentials, worker: Credentials
) -> None:
    async with serve(manager) as served, dial(worker) as dialer:
        unverified = dialer.unverified_channel(served.target)
        verified = dialer.channel(served.target)
        assert await who(unverified) == "nobody"
        assert await who(verified) == WORKER
        await unverified.close()
        await verified.close()


async def test_new_credentials_are_used_by_new_channels(
    serve: Serve, dial: Dial, cluster: Cluster, manager: Credentials
) -> None:
    async with serve(manager) as served, dial(cluster.no_certificate) as dialer:
        channel: Any = dialer.channel(served.target)
        stream: Any = channel.stream_stream("/t/Echo")()
        await stream.write(b"1")
        assert await stream.read() == b"1"
        dialer.reload(cluster.member(Role.WORKER, WORKER))
        assert await call(dialer, served.target) == WORKER
        assert await who(channel) == "nobody"
        await stream.write(b"2")
        assert await stream.read() == b"2"
        await stream.done_writing()
        await channel.close()


async def test_channel_reconnects_to_a_restarted_manager(
    serve: Serve, dial: Dial, manager: Credentials, worker: Credentials
) -> None:
    async with dial(worker) as dialer:
        async with serve(manager) as served:
            target, port = served.target, served.port
            channel: Any = dialer.channel(target)
            assert await who(channel) == WORKER
        async with asyncio.timeout(20):
            while (
                dialer.last_error(target) is None
            ):  # the first call may fail on the old connection
                with pytest.raises(grpc.aio.AioRpcError):
                    await who(channel)
        async with serve(manager, port=port):
            reply: Any = channel.unary_unary("/t/Who")(b"", timeout=20, wait_for_ready=True)
            assert await reply == WORKER.encode()
            assert dialer.last_error(target) is None
        await channel.close()


async def test_channel_can_be_opened_before_the_dialer_runs(
    serve: Serve, run_dir: Path, manager: Credentials, worker: Credentials
) -> None:
    async with serve(manager) as served:
        dialer = TlsDialer(directory=run_dir / "early", credentials=worker)
        reply = asyncio.ensure_future(call(dialer, served.target))
        await asyncio.sleep(0)
        task = asyncio.create_task(dialer.run())
        assert await reply == WORKER
        await stop(task)


async def test_forget_closes_connections(
    serve: Serve, dial: Dial, manager: Credentials, worker: Credentials
) -> None:
    async with serve(manager) as served, dial(worker) as dialer:
        channel: Any = dialer.channel(served.target)
        stream: Any = channel.unary_stream("/t/Hang")(b"")
        assert await stream.read() == b"started"
        dialer.forget(served.target)
        with pytest.raises(grpc.aio.AioRpcError):
            await asyncio.wait_for(stream.read(), 10)
        await channel.close()
        assert await call(dialer, served.target) == WORKER


@pytest.mark.long
async def test_a_closed_channel_stops_connecting_although_its_error_is_still_held(
    dial: Dial, worker: Credentials, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dialer_module, "IDLE_SECONDS", 1)
    attempts = []

    async def hang_up(*_: object) -> None:
        attempts.append(None)

    async with plain_server(hang_up) as target, dial(worker) as dialer:
        async with dialer.channel(target, options=grpc_options.reconnect(0.1, 0.1)) as channel:
            with pytest.raises(grpc.aio.AioRpcError) as held:
                await channel.unary_unary("/t/Missing")(b"")
        for _ in range(20):
            attempts.clear()
            await asyncio.sleep(0.5)
            if not attempts:
                break
        assert not attempts
        assert held.value.code() is grpc.StatusCode.UNAVAILABLE


async def test_a_closed_channel_disconnects_although_its_calls_are_still_held(
    serve: Serve, dial: Dial, manager: Credentials, worker: Credentials
) -> None:
    """Tracebacks hold calls until the next full collection, and gRPC keeps their connection."""
    async with serve(manager) as served, dial(worker) as dialer:
        async with dialer.channel(served.target) as other:
            assert await who(other) == WORKER
            async with dialer.channel(served.target) as channel:
                held: Any = channel.unary_stream("/t/Hang")(b"")
                assert await held.read() == b"started"
                assert connections_to(served.port) == 2
            await until(lambda: connections_to(served.port) == 1)
            assert await who(other) == WORKER
        await until(lambda: connections_to(served.port) == 0)
        assert held.cancelled()
        await until(lambda: not any(dialer.directory.iterdir()))
        assert dialer.last_error(served.target) is None


async def test_an_attempt_that_outlasts_its_channel_still_gives_the_reason(
    dial: Dial, worker: Credentials
) -> None:
    arrived, closed = asyncio.Event(), asyncio.Event()

    async def hang_up_later(reader: asyncio.StreamReader, _: object) -> None:
        await reader.read(10)
        arrived.set()
        await closed.wait()

    async with plain_server(hang_up_later) as target, dial(worker) as dialer:
        async with dialer.channel(target) as channel:
            channel.get_state(try_to_connect=True)
            await asyncio.wait_for(arrived.wait(), 20)
        closed.set()
        await until(lambda: dialer.last_error(target) is not None)


async def test_closed_channels_do_not_count_towards_the_limit(
    serve: Serve,
    dial: Dial,
    manager: Credentials,
    worker: Credentials,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(dialer_module, "MAX_CONNECTIONS", 1)
    async with serve(manager) as served, dial(worker) as dialer:
        async with dialer.channel(served.target) as channel:
            held: Any = channel.unary_stream("/t/Hang")(b"")
            assert await held.read() == b"started"
            with pytest.raises(grpc.aio.AioRpcError):
                await call(dialer, served.target)
        async with dialer.channel(served.target) as channel:
            reply: Any = channel.unary_unary("/t/Who")(b"", timeout=20, wait_for_ready=True)
            assert await reply == WORKER.encode()


async def test_number_of_channels_is_limited(
    serve: Serve,
    dial: Dial,
    manager: Credentials,
    worker: Credentials,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(dialer_module, "MAX_ROUTES", 2)
    async with serve(manager) as served, dial(worker) as dialer:
        channel: Any = dialer.channel(served.target)
        assert await who(channel) == WORKER
        assert dialer.route("192.0.2.1:1") != dialer.route("192.0.2.2:1")
        assert await who(channel) == WORKER
        monkeypatch.setattr(dialer_module, "MAX_ROUTES", 1)
        dialer.forget("192.0.2.2:1")
        with pytest.raises(ExhaustedError):
            dialer.route("192.0.2.3:1")
        await channel.close()


async def test_a_route_that_is_opened_while_the_dialer_stops_leads_nowhere(
    run_dir: Path, worker: Credentials
) -> None:
    """Its task group takes no new tasks while it waits for the old ones."""
    dialer = TlsDialer(directory=run_dir, credentials=worker)
    dialer.route("127.0.0.1:1")
    running = asyncio.create_task(dialer.run())
    await asyncio.sleep(0)
    running.cancel()
    await asyncio.sleep(0)
    assert not running.done()
    path = dialer.route("127.0.0.1:2").removeprefix("unix:")
    with pytest.raises(ConnectionRefusedError):
        await connect_unix(Path(path))
    await asyncio.wait({running})
    assert running.cancelled()
    with pytest.raises(UnavailableError, match="this process is stopping"):
        dialer.route("127.0.0.1:3")


async def test_each_manager_has_one_socket(dial: Dial, worker: Credentials) -> None:
    async with dial(worker) as dialer:
        path = dialer.route("192.0.2.1:2377")
        await dialer.channel("192.0.2.1:2377").close()
        assert [f"unix:{each}" for each in dialer.directory.iterdir()] == [path]
        assert dialer.route("192.0.2.1:2377") == path
        assert dialer.route("192.0.2.1:2377", server_name=ROOT_NAME) != path
        assert dialer.directory.stat().st_mode & 0o777 == 0o700


async def test_the_sockets_of_a_killed_process_are_removed(dial: Dial, worker: Credentials) -> None:
    async with dial(worker) as dialer:
        dialer.directory.mkdir()
        (dialer.directory / "7.sock").touch()
        routes = {dialer.route(f"127.0.0.1:{port}") for port in (1, 2)}
        assert {f"unix:{path}" for path in dialer.directory.iterdir()} == routes


async def test_invalid_targets_and_credentials(
    dial: Dial, run_dir: Path, manager: Credentials, worker: Credentials
) -> None:
    async with dial(worker) as dialer:
        with pytest.raises(InvalidArgumentError):
            dialer.channel("no-port")
        with pytest.raises(HostError, match="cannot be loaded"):
            dialer.reload(Credentials(root_pem=b"invalid"))
        assert dialer.last_error("192.0.2.1:1") is None
    with pytest.raises(HostError, match="cannot be loaded"):
        TlsDialer(directory=run_dir, credentials=replace(worker, key_pem=manager.key_pem))


# Large transfers


@pytest.mark.release
async def test_50_parallel_streams_of_8_mib(
    serve: Serve, dial: Dial, manager: Credentials, worker: Credentials
) -> None:
    block = random.Random(8).randbytes(MIB)
    async with serve(manager) as served, dial(worker) as dialer:
        channel: Any = dialer.channel(served.target, options=UNLIMITED)

        async def transfer(number: int) -> None:
            stream: Any = channel.stream_stream("/t/Echo")()
            sent, received = hashlib.sha256(), hashlib.sha256()
            for part in range(8):
                data = bytes([number, part]) + block[2:]
                sent.update(data)
                await stream.write(data)
                received.update(await stream.read())
            await stream.done_writing()
            assert await stream.read() is grpc.aio.EOF
            assert received.digest() == sent.digest()

        async with asyncio.TaskGroup() as group:
            for number in range(50):
                group.create_task(transfer(number))
        await channel.close()
        assert served.listener.connections <= 1


async def test_message_of_8_mib(
    serve: Serve, dial: Dial, manager: Credentials, worker: Credentials
) -> None:
    data = random.Random(9).randbytes(8 * MIB)
    async with serve(manager) as served, dial(worker) as dialer:
        channel: Any = dialer.channel(served.target, options=UNLIMITED)
        stream: Any = channel.stream_stream("/t/Echo")()
        await stream.write(data)
        assert await stream.read() == data
        await stream.done_writing()
        await channel.close()


@pytest.mark.parametrize(("role", "seconds"), [(Role.MANAGER, 20), (Role.WORKER, 60)])
async def test_only_managers_give_up_early_on_unacknowledged_data(
    serve, dial, cluster, monkeypatch, role, seconds
):
    """Both ends must, because either one's retransmissions can hold up a forwarded call."""
    ends, tune = [], relay.tune
    with contextlib.ExitStack() as stack:

        def record(sock, timers):
            ends.append(stack.enter_context(sock.dup()))
            tune(sock, timers)

        monkeypatch.setattr(relay, "tune", record)
        server, client = cluster.member(Role.MANAGER, MANAGER), cluster.member(role, WORKER)
        async with serve(server) as served, dial(client) as dialer:
            await call(dialer, served.target)
            timeouts = [end.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) for end in ends]
            stack.close()
    assert timeouts == [seconds * 1000] * 2
