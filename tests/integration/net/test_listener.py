"""Tests of the server side of port 2377: identifying clients, rejecting others, and limits."""

from __future__ import annotations

import asyncio
import contextlib
import random
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
import structlog.testing
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
from support.security.certificates import MANAGER, WORKER, Cluster, new_certificate
from support.waiting import until

from swarm.errors import HostError, UnavailableError
from swarm.identity.authority import new_root
from swarm.identity.certs import Credentials, Identity, PeerIdentity, Role, key_pem_of
from swarm.net.limiter import ConnectionLimits
from swarm.net.listener import (
    ListenerLimits,
    Server,
    TlsListener,
    peer_of,
    server_socket,
    socket_name,
)
from swarm.net.sockets import listen_tcp
from swarm.net.tls import client_context, load_cert_chain
from tests.integration.net.conftest import Dial, Serve, Served, call, who

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes.fromhex("000000040000000000")


class Client:
    """A TLS connection without gRPC."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    @property
    def session(self) -> ssl.SSLObject:
        found: ssl.SSLObject = self.writer.get_extra_info("ssl_object")
        return found

    async def start_http(self) -> None:
        """Send the preface of HTTP/2 and read the server's SETTINGS frame."""
        self.writer.write(PREFACE)
        header = await asyncio.wait_for(self.reader.readexactly(9), 10)
        assert header[3] == 4

    async def ping(self) -> None:
        self.writer.write(bytes.fromhex("000008060000000000") + bytes(8))
        await asyncio.wait_for(self.reader.readuntil(bytes.fromhex("0000080601")), 10)

    async def until_closed(self) -> None:
        with contextlib.suppress(OSError):
            while await asyncio.wait_for(self.reader.read(65536), 10):
                pass


@asynccontextmanager
async def connect(served: Served, context: ssl.SSLContext | None) -> AsyncIterator[Client]:
    """Open a connection, without TLS if there is no context."""
    name = None if context is None else "swarm-manager"
    reader, writer = await asyncio.open_connection(
        "127.0.0.1", served.port, ssl=context, server_hostname=name
    )
    try:
        yield Client(reader, writer)
    finally:
        writer.close()
        with contextlib.suppress(OSError):
            await writer.wait_closed()


def plain_context(credentials: Credentials | None = None) -> ssl.SSLContext:
    """Create a context without verification or ALPN, like a Docker engine's after a renewal."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if credentials is not None:
        load_cert_chain(context, credentials.cert_pem or b"", credentials.key_pem or b"")
    return context


async def rejected(served: Served, credentials: Credentials) -> None:
    """Connect with a certificate that the listener must reject."""
    with contextlib.suppress(OSError):
        async with connect(served, plain_context(credentials)) as client:
            await client.until_closed()


async def received_certificate(served: Served) -> bytes:
    async with connect(served, plain_context()) as client:
        der = client.session.getpeercert(binary_form=True)
    assert der is not None
    return x509.load_der_x509_certificate(der).public_bytes(Encoding.PEM)


# Identity of clients


async def test_clients_are_identified(
    serve: Serve, dial: Dial, cluster: Cluster, manager: Credentials, worker: Credentials
) -> None:
    async with serve(manager) as served:
        for credentials, name in (
            (cluster.no_certificate, "nobody"),
            (worker, WORKER),
            (manager, MANAGER),
        ):
            async with dial(credentials) as dialer:
                assert await call(dialer, served.target) == name
        anonymous, member, _ = served.callers
        assert anonymous.identity is None
        expected = Identity(node_id=WORKER, cluster_id=cluster.cluster_id, role=Role.WORKER)
        assert member.identity == expected
        assert member.address.startswith("127.0.0.1:")
        await until(lambda: served.listener.connections == 0)


async def test_ipv6(serve: Serve, dial: Dial, manager: Credentials, worker: Credentials) -> None:
    async with serve(manager, host="::1") as served, dial(worker) as dialer:
        assert await call(dialer, f"[::1]:{served.port}") == WORKER
        assert served.callers[0].address.startswith("[::1]:")


@pytest.mark.parametrize(
    "peer",
    [
        PeerIdentity(address="192.0.2.1:1"),
        PeerIdentity(
            address="[2001:db8:1111:2222:3333:4444:5555:6666]:65535",
            identity=Identity(node_id="n" * 25, cluster_id="c" * 25, role=Role.SCHEDULER),
        ),
    ],
)
def test_the_socket_address_names_the_client(peer: PeerIdentity) -> None:
    name = socket_name(peer)
    assert len(name) <= 107
    assert name != socket_name(peer)
    assert peer_of(f"unix-abstract:{name}") == peer


@pytest.mark.parametrize(
    "name", ["unix:", "unix-abstract:swarm.0", "unix-abstract:swarm.1.xx.5", "ipv4:127.0.0.1:5", ""]
)
def test_other_connections_have_no_identity(name: str) -> None:
    with pytest.raises(UnavailableError):
        peer_of(name)


@pytest.mark.parametrize("node_id", ["a.b", "", "A", "n" * 26, "n\n"])
def test_ids_that_could_be_mistaken_are_rejected(node_id: str) -> None:
    identity = Identity(node_id=node_id, cluster_id="c", role=Role.WORKER)
    with pytest.raises(ValueError, match="does not name"):
        socket_name(PeerIdentity(address="192.0.2.1:1", identity=identity))


# TLS versions and ALPN


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
async def test_alpn_is_selected(
    serve: Serve, manager: Credentials, worker: Credentials, version: ssl.TLSVersion
) -> None:
    context = client_context(worker)
    context.minimum_version = context.maximum_version = version
    async with serve(manager) as served, connect(served, context) as client:
        assert client.session.selected_alpn_protocol() == "h2"
        assert client.session.version() == version.name.replace("_", ".")
        await client.start_http()


@pytest.mark.parametrize("protocols", [None, ["http/1.1"]])
async def test_alpn_is_optional(
    serve: Serve, manager: Credentials, protocols: list[str] | None
) -> None:
    context = plain_context()
    if protocols:
        context.set_alpn_protocols(protocols)
    async with serve(manager) as served, connect(served, context) as client:
        assert client.session.selected_alpn_protocol() is None
        await client.start_http()


async def test_tls_1_1_is_rejected(serve: Serve, manager: Credentials) -> None:
    context = plain_context()
    context.set_ciphers("DEFAULT:@SECLEVEL=0")
    with pytest.warns(DeprecationWarning, match="TLSv1_1"):
        context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_1
    async with serve(manager) as served:
        with pytest.raises(OSError):  # noqa: PT011  # depends on the event loop
            async with connect(served, context):
                pass
        await until(lambda: sum(served.listener.rejected.values()) == 1)


# Certificates that are rejected


async def test_certificate_of_another_cluster(
    serve: Serve, dial: Dial, foreign: Cluster, manager: Credentials, worker: Credentials
) -> None:
    with structlog.testing.capture_logs() as logs:
        async with serve(manager) as served, dial(worker) as dialer:
            for _ in range(3):
                await rejected(served, foreign.member(Role.MANAGER, MANAGER))
            await until(lambda: served.listener.rejected.get("foreign_certificate") == 3)
            assert await call(dialer, served.target) == WORKER
    refused = [line for line in logs if line["event"] == "listener.connection.rejected"]
    assert [(line["reason"], line["count"]) for line in refused] == [("foreign_certificate", 1)]


async def test_expired_certificate(serve: Serve, cluster: Cluster, manager: Credentials) -> None:
    issued, validity = datetime.now(UTC) - timedelta(hours=5), timedelta(hours=2)
    async with serve(manager) as served:
        await rejected(served, cluster.member(Role.WORKER, WORKER, now=issued, validity=validity))
        await until(lambda: served.listener.rejected.get("expired_certificate") == 1)


async def test_certificate_without_node_id(
    serve: Serve, cluster: Cluster, manager: Credentials
) -> None:
    assert cluster.root.key_pem is not None
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
    cert = new_certificate(
        "n",
        key,
        issuer=x509.load_pem_x509_certificate(cluster.root.cert_pem).subject,
        signer=load_pem_private_key(cluster.root.key_pem, None),
        start=now - timedelta(hours=1),
        end=now + timedelta(hours=1),
    )
    async with serve(manager) as served:
        await rejected(served, replace(manager, cert_pem=cert, key_pem=key_pem_of(key)))
        await until(lambda: served.listener.rejected.get("certificate_subject") == 1)


# Malformed data


def client_hello() -> bytes:
    outgoing = ssl.MemoryBIO()
    with pytest.raises(ssl.SSLWantReadError):
        plain_context().wrap_bio(ssl.MemoryBIO(), outgoing).do_handshake()
    return outgoing.read()


def damaged(data: bytes, rng: random.Random) -> bytes:
    changed = bytearray(data)
    for _ in range(rng.randint(1, 8)):
        changed[rng.randrange(len(changed))] = rng.randrange(256)
    return bytes(changed)


async def test_malformed_data_does_not_disturb_other_clients(
    serve: Serve, dial: Dial, manager: Credentials, worker: Credentials
) -> None:
    rng, hello = random.Random(20), client_hello()
    payloads = [rng.randbytes(rng.choice([1, 5, 100, 5000])) for _ in range(30)]
    payloads += [b"GET / HTTP/1.1\r\n\r\n", PREFACE, b"\x16\x03\x01\xff\xff"]
    payloads += [hello[:40], hello[:-1], *(damaged(hello, rng) for _ in range(30))]
    async with serve(manager) as served, dial(worker) as dialer:
        channel: Any = dialer.channel(served.target)
        stream: Any = channel.stream_stream("/t/Echo")()
        await stream.write(b"before")
        assert await stream.read() == b"before"
        served.listener.limits = ListenerLimits(handshake=1)
        async with contextlib.AsyncExitStack() as stack:
            clients = [await stack.enter_async_context(connect(served, None)) for _ in payloads]
            for client, payload in zip(clients, payloads, strict=True):
                client.writer.write(payload)
            for client in clients:
                await client.until_closed()
        await stream.write(b"after")
        assert await stream.read() == b"after"
        await stream.done_writing()
        await channel.close()
        await until(lambda: sum(served.listener.rejected.values()) >= len(payloads))
        assert served.listener.rejected["not_tls"] > 0
        assert served.listener.rejected["timeout"] > 0
        assert served.task is not None
        assert not served.task.done()


async def test_malformed_data_inside_tls(serve: Serve, manager: Credentials) -> None:
    async with serve(manager) as served, connect(served, plain_context()) as client:
        client.writer.write(random.Random(1).randbytes(4000))
        await client.until_closed()
        await until(lambda: served.listener.connections == 0)


# Limits


async def test_silent_clients_are_disconnected(serve: Serve, manager: Credentials) -> None:
    async with serve(manager, limits=ListenerLimits(handshake=0.2)) as served:
        async with connect(served, None) as client:
            await client.until_closed()
        await until(lambda: served.listener.rejected.get("timeout") == 1)
        served.listener.limits = ListenerLimits(first_byte=0.2)
        async with connect(served, plain_context()) as client:
            await client.until_closed()
        await until(lambda: served.listener.rejected.get("silent") == 1)
        served.listener.limits = ListenerLimits(unauthenticated_lifetime=0.3)
        async with connect(served, plain_context()) as client:
            client.writer.write(PREFACE)
            await client.until_closed()
        await until(lambda: served.listener.rejected.get("silent") == 2)


async def test_silent_members_stay_connected(
    serve: Serve, manager: Credentials, worker: Credentials
) -> None:
    async with (
        serve(manager, limits=ListenerLimits(unauthenticated_lifetime=0.1)) as served,
        connect(served, client_context(worker)) as member,
    ):
        await member.start_http()
        async with connect(served, plain_context()) as anonymous:
            anonymous.writer.write(PREFACE)
            await anonymous.until_closed()
        await until(lambda: served.listener.connections == 1)
        await member.ping()


async def test_a_stranger_that_finds_no_place_replaces_the_one_idle_longest(
    serve: Serve, manager: Credentials, worker: Credentials, dial: Dial
) -> None:
    limits = ListenerLimits(unauthenticated=ConnectionLimits(total=2, address=2, subnet=2))
    async with serve(manager, limits=limits) as served, dial(worker) as dialer:
        async with (
            connect(served, plain_context()) as first,
            connect(served, plain_context()) as second,
        ):
            await first.start_http()
            await second.start_http()
            await first.ping()
            async with connect(served, plain_context()) as third:
                await third.start_http()
                await second.until_closed()
                assert not first.reader.at_eof()
            assert served.listener.rejected["evicted"] == 1
            assert await call(dialer, served.target) == WORKER
        await until(lambda: served.listener.connections == 0)


async def test_members_can_connect_during_a_flood_of_handshakes(
    serve: Serve, dial: Dial, manager: Credentials, worker: Credentials
) -> None:
    limits = ListenerLimits(handshakes=ConnectionLimits(total=5, address=5, subnet=5), handshake=60)
    async with (
        serve(manager, limits=limits) as served,
        dial(worker) as dialer,
        contextlib.AsyncExitStack() as stack,
    ):
        busy = asyncio.Event()
        served.listener.on_busy = busy.set
        flood = [await stack.enter_async_context(connect(served, None)) for _ in range(12)]
        await busy.wait()
        await until(lambda: served.listener.rejected.get("evicted", 0) >= 7)
        assert await call(dialer, served.target) == WORKER
        await flood[0].until_closed()


async def test_one_member_cannot_take_all_connections(
    serve: Serve, dial: Dial, cluster: Cluster, manager: Credentials, worker: Credentials
) -> None:
    other = cluster.member(Role.WORKER, "x" * 25)
    async with (
        serve(manager, limits=ListenerLimits(member=2)) as served,
        dial(other) as dialer,
        contextlib.AsyncExitStack() as stack,
    ):
        for _ in range(2):
            client = await stack.enter_async_context(connect(served, client_context(worker)))
            await client.start_http()
        third = await stack.enter_async_context(connect(served, client_context(worker)))
        await third.until_closed()
        assert served.listener.rejected["full"] == 1
        assert await call(dialer, served.target) == "x" * 25


# Closed connections


async def test_grpc_server_that_does_not_run(
    serve: Serve, manager: Credentials, worker: Credentials
) -> None:
    async with (
        serve(manager, backend=False) as served,
        connect(served, client_context(worker)) as client,
    ):
        await client.until_closed()
        assert served.listener.rejected["upstream"] == 1


async def test_calls_are_cancelled_when_the_client_disconnects(
    serve: Serve, dial: Dial, manager: Credentials, worker: Credentials
) -> None:
    async with serve(manager) as served:
        async with dial(worker) as dialer:
            channel: Any = dialer.channel(served.target)
            stream: Any = channel.unary_stream("/t/Hang")(b"")
            assert await stream.read() == b"started"
        await asyncio.wait_for(served.cancelled.wait(), 10)
        await until(lambda: served.listener.connections == 0)
        with pytest.raises(grpc.aio.AioRpcError):
            await stream.read()
        await channel.close()


async def test_calls_fail_when_the_listener_stops(
    serve: Serve, dial: Dial, manager: Credentials, worker: Credentials
) -> None:
    async with dial(worker) as dialer:
        async with serve(manager) as served:
            channel: Any = dialer.channel(served.target)
            stream: Any = channel.unary_stream("/t/Hang")(b"")
            assert await stream.read() == b"started"
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await asyncio.wait_for(stream.read(), 10)
        assert caught.value.code() == grpc.StatusCode.UNAVAILABLE
        await channel.close()


async def test_a_refused_member_is_disconnected_and_then_a_stranger(
    serve: Serve, dial: Dial, cluster: Cluster, manager: Credentials, worker: Credentials
) -> None:
    other = cluster.member(Role.WORKER, "x" * 25)
    async with (
        serve(manager) as served,
        dial(worker) as dialer,
        dial(other, "other") as other_dialer,
    ):
        channel: Any = dialer.channel(served.target)
        other_channel = other_dialer.channel(served.target)
        stream: Any = channel.unary_stream("/t/Hang")(b"")
        assert await stream.read() == b"started"
        assert await who(other_channel) == "x" * 25
        served.listener.refuse([WORKER])
        with pytest.raises(grpc.aio.AioRpcError):
            await asyncio.wait_for(stream.read(), 10)
        assert await who(other_channel) == "x" * 25
        await until(lambda: served.listener.connections == 1)
        assert (
            await who(channel) == WORKER
        )  # its name is known, so that it is told why it is refused
        assert len(served.listener._unauthenticated) == 1
        await channel.close()
        await other_channel.close()


async def test_cancelled_listener_closes_everything(
    serve: Serve, manager: Credentials, worker: Credentials
) -> None:
    async with contextlib.AsyncExitStack() as stack:
        async with serve(manager) as served:
            port = served.port
            clients = [
                await stack.enter_async_context(connect(served, context))
                for context in (client_context(worker), None)
            ]
            await clients[0].start_http()
        for client in clients:
            await client.until_closed()
    for listener in listen_tcp("127.0.0.1", port):
        listener.close()


# New credentials


async def test_new_certificate_is_used_for_new_connections(
    serve: Serve, dial: Dial, cluster: Cluster, manager: Credentials, worker: Credentials
) -> None:
    renewed = cluster.member(Role.MANAGER, MANAGER)
    async with serve(manager) as served, dial(worker) as dialer:
        channel: Any = dialer.channel(served.target)
        stream: Any = channel.stream_stream("/t/Echo")()
        await stream.write(b"1")
        assert await stream.read() == b"1"
        assert await received_certificate(served) == manager.cert_pem
        served.listener.reload(renewed)
        assert await received_certificate(served) == renewed.cert_pem
        await stream.write(b"2")
        assert await stream.read() == b"2"
        await stream.done_writing()
        assert await who(channel) == WORKER
        await channel.close()


async def test_new_roots_are_used_for_new_connections(
    serve: Serve, dial: Dial, cluster: Cluster, manager: Credentials, worker: Credentials
) -> None:
    new = Cluster(root=new_root(datetime.now(UTC)))
    both = cluster.root.cert_pem + new.root.cert_pem
    renewed = replace(new.member(Role.WORKER, "y" * 25), root_pem=both)
    async with serve(manager) as served, dial(renewed) as dialer:
        served.listener.reload(replace(manager, root_pem=both))
        channel: Any = dialer.channel(served.target)
        assert await who(channel) == "y" * 25
        served.listener.reload(new.member(Role.MANAGER, MANAGER))
        dialer.reload(replace(worker, root_pem=both))
        assert await who(channel) == "y" * 25
        with pytest.raises(grpc.aio.AioRpcError):
            await call(dialer, served.target)
        error = dialer.last_error(served.target)
        assert error is not None
        assert error.fault == "rejected_by_peer"
        await channel.close()


async def test_unusable_credentials_are_not_used(
    serve: Serve, manager: Credentials, worker: Credentials
) -> None:
    async with serve(manager) as served:
        for credentials in (
            replace(manager, key_pem=worker.key_pem),
            Credentials(root_pem=manager.root_pem),
        ):
            with pytest.raises(HostError):
                served.listener.reload(credentials)
        assert await received_certificate(served) == manager.cert_pem


# Addresses


async def test_port_in_use(run_dir: Path, manager: Credentials) -> None:
    def listener(port: int) -> TlsListener:
        return TlsListener(
            directory=run_dir / "f", credentials=manager, listen=[("127.0.0.1", port)]
        )

    first = listener(0)
    first.bind()
    port = first.addresses[0][1]
    with pytest.raises(HostError, match=f"127.0.0.1:{port}: address already in use"):
        await listener(port).run()
    first.close()
    second = listener(port)
    second.bind()
    second.close()


def test_the_servers_sockets_are_private(run_dir: Path) -> None:
    assert server_socket(run_dir / "f", Server.PUBLIC) == run_dir / "f" / "public.sock"
    assert (run_dir / "f").stat().st_mode & 0o777 == 0o700
