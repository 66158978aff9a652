"""Tests of addresses, sockets and private directories."""

from __future__ import annotations

import asyncio
import errno
import socket
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.waiting import until

from swarm.errors import HostError, InvalidArgumentError
from swarm.net.sockets import (
    READY_PAUSE,
    connect_unix,
    has_hung_up,
    join_address,
    listen_tcp,
    listen_unix,
    serve,
    split_target,
)
from swarm.util.files import private_directory


@pytest.mark.parametrize(
    ("text", "parts"),
    [
        ("192.0.2.1:2377", ("192.0.2.1", 2377)),
        ("[2001:db8::1]:1", ("2001:db8::1", 1)),
        ("[fe80::1%eth0]:2377", ("fe80::1%eth0", 2377)),
        ("manager.example:65535", ("manager.example", 65535)),
    ],
)
def test_split_target(text: str, parts: tuple[str, int]) -> None:
    assert split_target(text) == parts


@pytest.mark.parametrize(
    "text",
    [
        "",
        "host",
        "host:",
        ":2377",
        "host:0",
        "host:65536",
        "host:+1",
        "host:\u0663",
        "2001:db8::1",
        "[]:1",
    ],
)
def test_invalid_targets(text: str) -> None:
    with pytest.raises(InvalidArgumentError):
        split_target(text)


@given(st.ip_addresses(), st.integers(1, 65535))
def test_join_address(address: object, port: int) -> None:
    host, back = split_target(join_address(str(address), port))
    assert back == port
    assert host == str(address) or host == str(getattr(address, "ipv4_mapped", None))


def test_port_in_use() -> None:
    (first,) = listen_tcp("127.0.0.1", 0)
    with first:
        port = first.getsockname()[1]
        with pytest.raises(HostError, match=f"127.0.0.1:{port}: address already in use"):
            listen_tcp("127.0.0.1", port)
        with pytest.raises(HostError, match=f"0.0.0.0:{port}: address already in use"):
            listen_tcp("", port)


@pytest.mark.usefixtures("own_ports")
def test_port_in_use_only_with_ipv6() -> None:
    (taken,) = listen_tcp("::", 0)
    with taken:
        port = taken.getsockname()[1]
        with pytest.raises(HostError, match=rf"\[::\]:{port}: address already in use"):
            listen_tcp("", port)
        (free,) = listen_tcp("0.0.0.0", port)
        free.close()


def test_address_of_another_host() -> None:
    with pytest.raises(HostError, match=r"192\.0\.2\.77:0: cannot assign requested address"):
        listen_tcp("192.0.2.77", 0)


@pytest.mark.usefixtures("own_ports")
def test_ipv4_and_ipv6_have_the_same_port() -> None:
    both = listen_tcp("", 0)
    try:
        assert [s.family for s in both] == [socket.AF_INET, socket.AF_INET6]
        assert len({s.getsockname()[1] for s in both}) == 1
    finally:
        for listener in both:
            listener.close()


def test_socket_path_that_is_too_long(run_dir: Path) -> None:
    with pytest.raises(HostError, match="allows 107"):
        listen_unix(run_dir / ("x" * 108))


def test_private_directories(run_dir: Path) -> None:
    made = private_directory(run_dir / "a" / "b")
    assert made.stat().st_mode & 0o777 == 0o700
    made.chmod(0o755)
    assert private_directory(made).stat().st_mode & 0o777 == 0o700
    (run_dir / "file").touch()
    with pytest.raises(HostError, match="cannot prepare"):
        private_directory(run_dir / "file")


def test_a_peer_that_has_hung_up_is_noticed_before_its_data_is_read() -> None:
    (listener,) = listen_tcp("127.0.0.1", 0)
    with listener, socket.create_connection(listener.getsockname()) as client:
        connection, _ = listener.accept()
        with connection:
            client.sendall(b"hello")
            assert not has_hung_up(connection)
            client.close()
            assert has_hung_up(connection)


async def test_connect_waits_for_a_full_backlog(run_dir: Path) -> None:
    path = run_dir / "s.sock"
    with listen_unix(path) as listener:
        listener.listen(0)
        waiting = []
        try:
            while True:
                waiting.append(socket.socket(socket.AF_UNIX, socket.SOCK_STREAM))
                waiting[-1].setblocking(False)
                if waiting[-1].connect_ex(str(path)):
                    break
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr("swarm.net.sockets.CONNECT_TRIES", 3)
                with pytest.raises(BlockingIOError):
                    await connect_unix(path)
            listener.accept()[0].close()
            (await connect_unix(path)).close()
        finally:
            for sock in waiting:
                sock.close()


async def test_connect_without_a_server(run_dir: Path) -> None:
    with pytest.raises(FileNotFoundError):
        await connect_unix(run_dir / "none.sock")


class Server:
    """A task that accepts connections and keeps them open."""

    def __init__(self, listener: Any) -> None:
        self.connections: list[socket.socket] = []
        self.errors: list[int | None] = []
        self.is_ready = True
        self.task = asyncio.create_task(
            serve(
                listener,
                self.handle,
                lambda error: self.errors.append(error.errno),
                lambda: self.is_ready,
            )
        )

    async def handle(self, sock: socket.socket, _: object) -> None:
        self.connections.append(sock)
        await asyncio.sleep(60)

    async def stop(self) -> None:
        self.task.cancel()
        await asyncio.wait({self.task})


async def test_connections_wait_until_the_server_is_ready(run_dir: Path) -> None:
    with listen_unix(run_dir / "s.sock") as listener:
        server = Server(listener)
        server.is_ready = False
        client = await connect_unix(run_dir / "s.sock")
        await asyncio.sleep(2 * READY_PAUSE)
        assert server.connections == []
        server.is_ready = True
        await until(lambda: len(server.connections) == 1)
        await server.stop()
        client.close()


async def test_serve_handles_each_connection_until_cancelled(run_dir: Path) -> None:
    with listen_unix(run_dir / "s.sock") as listener:
        server = Server(listener)
        clients = [await connect_unix(run_dir / "s.sock") for _ in range(100)]
        await until(lambda: len(server.connections) == 100)
        await server.stop()
        assert all(sock.fileno() == -1 for sock in server.connections)
        clients.append(await connect_unix(run_dir / "s.sock"))
        await asyncio.sleep(0)
        assert len(server.connections) == 100
    for sock in clients:
        sock.close()


class ExhaustedListener:
    """Fails a few times as if the process had run out of descriptors."""

    def __init__(self, listener: socket.socket, failures: int) -> None:
        self.listener = listener
        self.failures = failures

    def fileno(self) -> int:
        return self.listener.fileno()

    def accept(self) -> tuple[socket.socket, Any]:
        if self.failures:
            self.failures -= 1
            raise OSError(errno.EMFILE, "too many open files")
        return self.listener.accept()


async def test_serve_pauses_when_descriptors_run_out(
    run_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("swarm.net.sockets.ACCEPT_PAUSE", 0.02)
    with listen_unix(run_dir / "s.sock") as listener:
        server = Server(ExhaustedListener(listener, failures=2))
        with await connect_unix(run_dir / "s.sock"):
            await until(lambda: bool(server.connections))
        await server.stop()
    assert server.errors == [errno.EMFILE] * 2
