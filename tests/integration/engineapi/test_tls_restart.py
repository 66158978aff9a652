"""Which connections to the TLS port survive the start of a daemon with other settings."""

import asyncio
import contextlib
import socket
import ssl

import pytest
from support.docker.operator_ca import OperatorCa
from support.waiting import until

from agent.api.docker import DockerSocket
from agent.config import Options
from agent.keeper.keeper import SocketKeeper
from agent.lifecycle.side_jobs import SIDE_JOBS
from swarm.docker import tls_port
from swarm.docker.tls_port import TlsPort
from swarm.errors import HostError
from swarm.net.sockets import listen_dual_stack, listen_tcp, listen_unix
from swarmctl.engineapi import remote, server
from swarmctl.engineapi.remote_listener import RemoteListener
from swarmctl.engineapi.transport import connection

STREAMS = {
    b"GET /containers/a/logs?follow=1 HTTP/1.1": b"HTTP/1.1 200 OK",
    b"POST /containers/a/attach HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: tcp": b"HTTP/1.1 101 U",
}
EMPTY = b"HTTP/1.1 200 OK\r\nSwarm: inactive\r\nConnection: close\r\nContent-Length: 2\r\n\r\n{}"


class Host:
    """An engine, API servers with a TLS port, and the daemons that start after them."""

    def __init__(self, folder, stack):
        self.folder = folder
        self.stack = stack
        self.ca, self.second_ca = OperatorCa(), OperatorCa()
        self.files = self.ca.write_server_files(folder)
        self.trust(self.ca, self.second_ca)
        self.port = 0
        self.engine_ends = asyncio.Queue()
        self.tasks = []
        self.judgements = 0

    def trust(self, *authorities):
        self.files.tlscacert.write_bytes(b"".join(ca.pem for ca in authorities))

    async def accept(self, reader, writer):
        self.stack.callback(writer.close)
        head = await reader.readuntil(b"\r\n\r\n")
        if head.split()[1].endswith((b"/_ping", b"/version", b"/json")):
            writer.write(EMPTY)
            writer.close()
        else:
            self.engine_ends.put_nowait(writer)

    async def retire_with_clients(self, *authorities):
        """Run a server, open each kind of stream with a client of each CA, and retire it."""
        listener = listen_dual_stack("127.0.0.1", self.port)
        self.port = listener.getsockname()[1]
        api = server.ApiServer(
            listen_unix(self.folder / f"{len(self.tasks)}.sock"),
            self.folder / "none",
            [self.folder / "engine"],
            remote=listener,
            tls_files=self.files,
        )
        retired = asyncio.Event()
        self.tasks.append(asyncio.create_task(api.run(retired.set)))
        clients = [[await self.connect(ca, head) for head in STREAMS] for ca in authorities]
        api.retire()
        await retired.wait()
        return clients

    async def connect(self, ca, head):
        context = self.ca.client(ca.issue())
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port, ssl=context)
        # This also keeps the writer, which newer Pythons close once it is unreferenced.
        self.stack.callback(lambda: writer.transport.abort())  # noqa: PLW0108
        writer.write(head + b"\r\n\r\n")
        engine = await self.engine_ends.get()
        engine.write(STREAMS[head] + b"\r\n\r\n")
        await reader.readuntil(b"\r\n\r\n")
        return reader, engine

    async def start_daemon(self, address="127.0.0.1:{}", *, has_files=True, run=DockerSocket.run):
        """Run a daemon's part until each retired server has judged its clients."""
        files = {f"api_{key}": path for key, path in self.files._asdict().items() if has_files}
        options = Options(run_dir=self.folder, api_addr=address.format(self.port), **files)
        keeper = SocketKeeper(self.folder)
        keeper.take_over()
        api = DockerSocket(options, keeper)
        api.open()
        expected = self.judgements + sum(not task.done() for task in self.tasks)
        running = asyncio.create_task(run(api))
        try:
            await until(lambda: self.judgements >= expected)
        finally:
            running.cancel()
            await asyncio.wait({running})
            keeper.stop()
            api.close(keep=False)


async def survives(streams):
    results = set()
    for reader, engine in streams:
        engine.write(b"x")
        try:
            results.add(bool(await reader.read(100)))
        except (ConnectionError, ssl.SSLError):
            results.add(False)
    (result,) = results
    return result


@pytest.fixture
async def host(tmp_path, monkeypatch):
    monkeypatch.setattr(SIDE_JOBS, "_failures", {})
    monkeypatch.setattr(connection, "STOP_SECONDS", 0)
    monkeypatch.setattr(remote, "SWARM_SECONDS", 0)
    monkeypatch.setattr(remote, "ANNOUNCEMENT_POLL_SECONDS", 0.005)
    keep_admitted = RemoteListener.keep_admitted

    def counted(*arguments):
        keep_admitted(*arguments)
        host.judgements += 1

    monkeypatch.setattr(RemoteListener, "keep_admitted", counted)
    with contextlib.ExitStack() as stack:
        host = Host(tmp_path, stack)
        stack.callback((await asyncio.start_unix_server(host.accept, tmp_path / "engine")).close)
        yield host
        for task in host.tasks:
            task.cancel()
        await asyncio.gather(*host.tasks, return_exceptions=True)


async def test_each_generation_keeps_only_the_clients_of_the_remaining_cas(host):
    first, second = await host.retire_with_clients(host.ca, host.second_ca)
    host.ca.write_server_files(host.folder)  # renews the server's certificate
    host.trust(OperatorCa(), host.ca, host.second_ca)
    await host.start_daemon()
    assert [await survives(client) for client in (first, second)] == [True, True]
    later = await host.retire_with_clients(host.ca, host.second_ca)
    host.trust(host.ca)
    await host.start_daemon()
    assert [await survives(client) for client in (first, second, *later)] == [True, False] * 2
    host.trust(OperatorCa())
    await host.start_daemon()
    assert [await survives(client) for client in (first, later[0])] == [False, False]
    await asyncio.gather(*host.tasks)


@pytest.mark.parametrize(
    "settings",
    [
        {"address": ""},
        {"address": "", "run": DockerSocket.run_detached},
        {"address": "127.0.0.2:{}"},
        {"has_files": False},
    ],
)
async def test_other_settings_cut_a_client_off(host, settings):
    (client,) = await host.retire_with_clients(host.ca)
    await host.start_daemon(**settings)
    assert not await survives(client)


async def test_a_port_that_fails_to_open_admits_nobody(host):
    (client,) = await host.retire_with_clients(host.ca)
    with socket.create_server(("127.0.0.1", host.port)):
        await host.start_daemon()
    assert not await survives(client)


async def test_an_unusable_file_admits_nobody(host):
    (client,) = await host.retire_with_clients(host.ca)
    host.files.tlskey.unlink()
    await host.start_daemon()
    assert not await survives(client)


async def test_an_earlier_daemons_announcement_does_not_count(host):
    tls_port.announce(host.folder, TlsPort())
    (client,) = await host.retire_with_clients(host.ca)
    assert await survives(client)
    await host.start_daemon()
    assert await survives(client)


def test_a_full_disk_announces_a_closed_port(tmp_path, monkeypatch):
    def fail(*_):
        raise HostError("no space left on device")

    port = TlsPort(("::",), 2376)
    tls_port.announce(tmp_path, port)
    assert tls_port.read_announcement(tmp_path) == port
    monkeypatch.setattr(tls_port, "write_json", fail)
    tls_port.announce(tmp_path, port)
    assert tls_port.read_announcement(tmp_path) == TlsPort()


@pytest.mark.parametrize(
    ("listen", "host", "reached"),
    [
        (listen_dual_stack, "0.0.0.0", ["127.0.0.1", "::ffff:127.0.0.1", "::1"]),
        (listen_tcp, "0.0.0.0", ["127.0.0.1", "::ffff:127.0.0.1"]),
        (listen_tcp, "::", ["::1"]),
    ],
)
def test_a_wildcard_covers_the_addresses_of_its_ip_versions(own_ports, listen, host, reached):
    sockets = listen(host, 2376)
    with sockets[0] if isinstance(sockets, list) else sockets as listener:
        port = TlsPort.of(listener, None)
    addresses = ["127.0.0.1", "::ffff:127.0.0.1", "::1"]
    assert [address for address in addresses if port.listens_on(address, 2376)] == reached
    assert not port.listens_on(reached[0], 2377)
