"""Docker's API over TLS in front of a real manager: who gets in, and how far."""

from __future__ import annotations

import asyncio
import re
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import nullcontext, suppress
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from socket import create_connection
from types import SimpleNamespace
from typing import Any

import pytest
from structlog.testing import capture_logs
from support.docker.operator_ca import OperatorCa

from swarm.api.overswarm.v1 import local_pb2, scheduler_pb2
from swarm.api.overswarm.v1.scheduler_pb2_grpc import ClientCertificatesStub
from swarm.contract import DOCKER_SOCKET
from swarm.docker.tls_port import TlsPort
from swarm.identity.authority import new_key_and_csr
from swarm.net.sockets import listen_tcp, listen_unix
from swarm.net.tls import load_cert_chain
from swarmctl.engineapi import remote, remote_listener
from swarmctl.engineapi.server import ApiServer
from swarmctl.engineapi.upstream.daemon import Daemon

Ask = Callable[..., Any]


@pytest.fixture
def tls_files():
    return ()


@pytest.fixture
async def port(swarm: Any, tls_files, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[int]:
    """The API of a manager. There is no daemon, so nobody else can say that this is one."""

    async def info(_: Daemon, **__: float) -> local_pb2.InfoResponse:
        return local_pb2.InfoResponse(node_id="m1", manager=True, hostname="m1")

    monkeypatch.setattr(Daemon, "info", info)
    monkeypatch.setattr(remote, "CHECK_SECONDS", 0.1)
    socket = swarm.daemon_socket
    (listener,) = listen_tcp("127.0.0.1", 0)
    port: int = listener.getsockname()[1]
    server = ApiServer(
        listen_unix(socket.with_name(DOCKER_SOCKET)),
        socket,
        [],
        remote=listener,
        tls_files=tls_files,
    )
    running = asyncio.create_task(server.run())
    yield port
    running.cancel()
    await asyncio.wait({running})


async def certificate(swarm: Any, name: str, **access: Any) -> ssl.SSLContext:
    """Create a client certificate, and return what a client needs to use it."""
    key, csr = new_key_and_csr()
    request = scheduler_pb2.CreateClientCertificateRequest(name=name, csr=csr, **access)
    answer = await ClientCertificatesStub(swarm.local).CreateClientCertificate(request)
    context = ssl.create_default_context(cadata=answer.root.decode())
    load_cert_chain(context, answer.certificate, key)
    return context


async def ask(port: int, context: ssl.SSLContext, request: str) -> str:
    """Send a request and return the whole answer.

    ``127.0.0.1`` must be in the server's certificate.
    """
    async with asyncio.timeout(20):
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
        writer.write(f"{request}\r\nHost: x\r\nConnection: close\r\n\r\n".encode())
        answer = (await reader.read()).decode()
        writer.close()
        return answer


async def test_the_managers_are_not_asked_until_a_client_connects(
    swarm: Any, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = []
    cluster = Daemon.cluster

    async def counted(daemon: Daemon) -> Any:
        calls.append(daemon)
        return await cluster(daemon)

    monkeypatch.setattr(Daemon, "cluster", counted)
    reader = await certificate(swarm, "reader", docker="read-only")
    await asyncio.sleep(3 * remote.CHECK_SECONDS)
    assert not calls
    assert (await ask(port, reader, "GET /nodes HTTP/1.1")).startswith("HTTP/1.1 200 OK")
    assert calls


async def test_what_each_certificate_allows(swarm: Any, port: int) -> None:
    reader = await certificate(swarm, "reader", docker="read-only")
    admin = await certificate(swarm, "admin", docker="full")
    deployer = await certificate(swarm, "deployer", deploy=True)
    for context in (reader, admin):
        assert (await ask(port, context, "GET /nodes HTTP/1.1")).startswith("HTTP/1.1 200 OK")
        page = await ask(port, context, "GET /ui/ HTTP/1.1")
        assert page.startswith("HTTP/1.1 200 OK")
        assert "page.js" in page
    create = "POST /networks/create HTTP/1.1"
    assert "read-only" in await ask(port, reader, create)
    assert "got EOF while reading request body" in await ask(port, admin, create)
    assert "does not grant access to the Docker API" in await ask(
        port, deployer, "GET /nodes HTTP/1.1"
    )


async def test_each_request_of_a_connection_is_authorised(swarm, port):
    reader = await certificate(swarm, "reader", docker="read-only")
    admin = await certificate(swarm, "admin", docker="full")

    async def statuses(context, *requests):
        answers = await ask(port, context, "\r\n\r\n".join(requests))
        return " ".join(re.findall(r"HTTP/1.1 (\d+)", answers))

    read = "GET /nodes HTTP/1.1"
    create = "POST /networks/create HTTP/1.1"
    assert await statuses(reader, read, read, create) == "200 200 403"
    assert await statuses(reader, f"{read}\r\nContent-Length: 4", create) == "200"
    upgrade = "GET /ui/ HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: tcp"
    assert await statuses(reader, upgrade, create) == "200 403"
    assert await statuses(admin, read, create, f"{create}\r\nOrigin: x") == "200 400 403"


@pytest.mark.parametrize("end", ["revoked", "expired"])
async def test_an_open_connection_ends_with_its_certificate(swarm, port, end, monkeypatch):
    context = await certificate(swarm, "laptop", docker="full")
    reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
    ping = b"HEAD /_ping HTTP/1.1\r\n\r\n"
    writer.write(ping)
    assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 200")
    if end == "revoked":
        request = scheduler_pb2.RevokeClientCertificateRequest(name="laptop")
        await ClientCertificatesStub(swarm.local).RevokeClientCertificate(request)
        assert await reader.read() == b""
    else:
        future = SimpleNamespace(now=lambda _: datetime(2999, 1, 1, tzinfo=UTC))
        monkeypatch.setattr(remote_listener, "datetime", future)
        writer.write(ping)
        assert (await reader.read()).startswith(b"HTTP/1.1 403")
    writer.close()


async def test_an_open_connection_ends_with_the_root_ca(swarm, port, monkeypatch):
    context = await certificate(swarm, "laptop", docker="full")
    reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
    writer.write(b"HEAD /_ping HTTP/1.1\r\n\r\n")
    await reader.readuntil(b"\r\n\r\n")
    root = OperatorCa().pem  # A real rotation waits for agents, and this swarm has none.
    credentials = remote.RemoteAccess._credentials

    async def with_new_root(*arguments):
        return replace(await credentials(*arguments), root_pem=root)

    async def rotated(daemon):
        shown = await cluster(daemon)
        shown.root_ca.ca_cert = root
        return shown

    cluster = Daemon.cluster
    monkeypatch.setattr(remote.RemoteAccess, "_credentials", with_new_root)
    monkeypatch.setattr(Daemon, "cluster", rotated)
    async with asyncio.timeout(remote.RENEWAL_SECONDS / 5):
        assert await reader.read() == b""
    writer.close()


@pytest.mark.parametrize("change", ["closed", "expired"])
async def test_a_swarms_client_is_judged_by_later_settings(swarm, port, change, monkeypatch):
    listeners = []
    listen = remote.RemoteAccess._listen
    monkeypatch.setattr(
        remote.RemoteAccess,
        "_listen",
        lambda *args: listeners.append(listen(*args)) or listeners[0],
    )
    context = await certificate(swarm, "laptop", docker="full")
    reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
    same = TlsPort(("127.0.0.1",), port)
    for _ in ("before", "after"):
        writer.write(b"HEAD /_ping HTTP/1.1\r\n\r\n")
        assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 200")
        listeners[0].keep_admitted(same, ())
    if change == "expired":
        future = SimpleNamespace(now=lambda _: datetime(2999, 1, 1, tzinfo=UTC))
        monkeypatch.setattr(remote_listener, "datetime", future)
    listeners[0].keep_admitted(TlsPort() if change == "closed" else same, ())
    assert await reader.read() == b""
    writer.close()


@pytest.mark.parametrize("header", ["Sec-Fetch-Site: cross-site", "origin: https://other.example"])
async def test_pages_in_a_browser_cannot_change_anything(
    swarm: Any, port: int, header: str
) -> None:
    """The browser sends its user's certificate with the requests of every page."""
    admin = await certificate(swarm, "admin", docker="full")
    allowed = await ask(port, admin, f"GET /nodes HTTP/1.1\r\n{header}")
    assert allowed.startswith("HTTP/1.1 200 OK")
    refused = await ask(port, admin, f"POST /networks/create HTTP/1.1\r\n{header}")
    assert refused.startswith("HTTP/1.1 403")


@pytest.mark.parametrize(("access", "status"), [("read-only", b"403"), ("full", b"503")])
async def test_http2_needs_full_access(swarm, port, access, status):
    """With it, the connection goes on to the engine, which this host lacks."""
    context = await certificate(swarm, "laptop", docker=access)
    reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
    writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
    assert (await reader.read()).split()[1] == status
    writer.close()


async def test_a_client_without_tls_is_told_so(port):
    answer = await ask(port, None, "GET /nodes HTTP/1.1")
    assert re.match(r"(?s)HTTP/1.1 400.*--tlsverify", answer)


async def test_revoked_and_missing_certificates(swarm: Any, port: int) -> None:
    context = await certificate(swarm, "laptop", docker="full")
    assert (await ask(port, context, "GET /nodes HTTP/1.1")).startswith("HTTP/1.1 200 OK")
    await ClientCertificatesStub(swarm.local).RevokeClientCertificate(
        scheduler_pb2.RevokeClientCertificateRequest(name="laptop")
    )
    while "was revoked" not in await ask(port, context, "GET /nodes HTTP/1.1"):
        pass  # the server looks for changes from time to time; ask() waits for each answer
    anonymous = ssl.create_default_context()
    anonymous.check_hostname, anonymous.verify_mode = False, ssl.CERT_NONE
    with pytest.raises(OSError, match=r"certificate required|reset"):
        await ask(port, anonymous, "GET /nodes HTTP/1.1")


async def test_a_server_certificate_is_not_that_of_a_manager(swarm: Any, code_of: Any) -> None:
    stub = ClientCertificatesStub(swarm.local)
    _, csr = new_key_and_csr()
    for names in (["swarm-manager"], ["swarm-ca", "m1"], []):
        request = scheduler_pb2.IssueServerCertificateRequest(csr=csr, names=names)
        assert (await code_of(stub.IssueServerCertificate(request)))[0] == "INVALID_ARGUMENT"


async def test_access_is_one_of_two(swarm: Any, code_of: Any) -> None:
    _, csr = new_key_and_csr()
    for access in ({"docker": "some"}, {"docker": "full", "deploy": True}):
        request = scheduler_pb2.CreateClientCertificateRequest(name="x", csr=csr, **access)
        stub = ClientCertificatesStub(swarm.local)
        code, text = await code_of(stub.CreateClientCertificate(request))
        assert (code, "'read-only' or 'full'" in text) == ("INVALID_ARGUMENT", True)


class TestWithTheOperatorsFiles:
    READ = "GET /nodes HTTP/1.1"
    WRITE = "POST /networks/create HTTP/1.1"
    ADMITTED = "got EOF while reading request body"

    @pytest.fixture
    def ca(self):
        return OperatorCa()

    @pytest.fixture
    def tls_files(self, ca, tmp_path, monkeypatch):
        monkeypatch.setattr(remote, "SWARM_SECONDS", 60)
        monkeypatch.setattr(remote, "RETRY_SECONDS", 0.05)
        return ca.write_server_files(tmp_path)

    async def test_dockerds_rules_decide_who_gets_in(self, port, ca, tls_files):
        listed = OperatorCa(parent=OperatorCa())
        tls_files.tlscacert.write_bytes("# Büro\n".encode() + ca.pem + listed.pem)
        for pem in (ca.issue(), ca.issue(purpose=None), OperatorCa(ca).issue(), listed.issue()):
            assert self.ADMITTED in await ask(port, ca.client(pem), f"{self.WRITE}\r\nOrigin: x")
        for pem in (None, OperatorCa().issue(), ca.issue(days=-1), ca.issue(purpose="server")):
            with pytest.raises(OSError, match=r"alert|reset"):
                await ask(port, ca.client(pem), self.READ)

    @pytest.mark.parametrize("is_shared", [False, True])
    async def test_the_swarms_certificates_keep_their_limits(
        self, swarm, port, ca, tls_files, is_shared
    ):
        reader = await certificate(swarm, "reader", docker="read-only")
        deployer = await certificate(swarm, "deployer", deploy=True)
        if is_shared:
            (root,) = reader.get_ca_certs(binary_form=True)
            tls_files.tlscacert.write_text(ssl.DER_cert_to_PEM_cert(root))
        for context in (reader, deployer):
            context.load_verify_locations(cadata=ca.pem.decode())
            context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        assert (await ask(port, reader, self.READ)).startswith("HTTP/1.1 200")
        assert "read-only" in await ask(port, reader, self.WRITE)
        assert "does not grant access" in await ask(port, deployer, self.READ)

    async def test_a_certificate_that_only_verifies_is_not_the_operators(
        self, port, ca, monkeypatch
    ):
        """A company's CA that is the swarm's root has also signed unrelated certificates."""
        company = OperatorCa()
        credentials = remote.RemoteAccess._credentials

        async def with_company_root(*arguments):
            return replace(await credentials(*arguments), root_pem=company.pem)

        monkeypatch.setattr(remote.RemoteAccess, "_credentials", with_company_root)
        with capture_logs() as lines, suppress(ConnectionError):
            assert await ask(port, ca.client(company.issue()), self.READ) == ""
        assert "certificate_subject" in str(lines)

    async def test_the_audit_log_names_each_client(self, swarm, port, ca):
        laptop = await certificate(swarm, "laptop", docker="full")
        laptop.load_verify_locations(cadata=ca.pem.decode())
        laptop.verify_flags &= ~ssl.VERIFY_X509_STRICT
        for name, context in {"laptop": laptop, "CN=client": ca.client(ca.issue())}.items():
            await swarm.network("blue")
            with capture_logs() as lines:
                await ask(port, context, "DELETE /networks/blue HTTP/1.1\r\nOverswarm-User: ann")
            (line,) = [line for line in lines if line["event"] == "audit"]
            assert "user" not in line
            assert (line["name"], line["address"].partition(":")[0]) == (name, "127.0.0.1")
            assert "via" in line

    @pytest.mark.parametrize(
        ("options", "is_accepted"),
        [
            ("", True),
            ("-newkey rsa:1024", False),
            (
                (
                    "-subj /CN=ca -addext authorityKeyIdentifier=none"
                    " -addext subjectKeyIdentifier=none"
                ),
                False,
            ),
            ("-addext keyUsage=keyEncipherment", False),
            ("-addext extendedKeyUsage=anyExtendedKeyUsage", False),
            ("-addext nsCertType=server", False),
        ],
    )
    async def test_the_manuals_command_predicts_who_gets_in(
        self, port, ca, tls_files, tmp_path, options, is_accepted
    ):
        folder = tmp_path / "client"
        folder.mkdir()

        async def succeeds(script):
            return await (await asyncio.create_subprocess_shell(script, cwd=folder)).wait() == 0

        new = "openssl req -x509 -config /dev/null -nodes -newkey rsa:2048"
        assert await succeeds(
            f"{new} -subj /CN=ca -addext basicConstraints=CA:TRUE -keyout ca.key -out ca.pem &&"
            f"{new} -subj /CN=ci -CA ca.pem -CAkey ca.key -keyout key.pem -out cert.pem {options}"
        )
        tls_files.tlscacert.write_bytes((folder / "ca.pem").read_bytes())
        manual = (Path(__file__).parents[3] / "docs/docker-swarm/tls-port.md").read_text()
        assert await succeeds(re.search("openssl verify .*", manual)[0]) is is_accepted
        context = ca.client(None)
        context.set_ciphers("DEFAULT:@SECLEVEL=0")
        context.load_cert_chain(folder / "cert.pem", folder / "key.pem")
        with nullcontext() if is_accepted else pytest.raises(OSError, match=r"alert|reset"):
            assert self.ADMITTED in await ask(port, context, self.WRITE)

    async def test_a_worker_serves_them_too(self, port, ca, monkeypatch):
        async def info(_, **__):
            return local_pb2.InfoResponse(node_id="w1")

        monkeypatch.setattr(Daemon, "info", info)
        answer = await ask(port, ca.client(ca.issue()), "HEAD /_ping HTTP/1.1")
        assert answer.startswith("HTTP/1.1 200")

    async def test_the_port_is_closed_while_a_file_is_missing(self, port, ca, tls_files):
        aside = tls_files.tlskey.rename(tls_files.tlskey.with_suffix(".aside"))
        with pytest.raises(ConnectionError):
            await ask(port, ca.client(ca.issue()), self.READ)
        aside.rename(tls_files.tlskey)
        assert self.ADMITTED in await ask(port, ca.client(ca.issue()), self.WRITE)

    async def test_a_resumed_session_has_the_same_rights(self, swarm, port, ca, monkeypatch):
        """OpenSSL resumes TLS 1.2 sessions by their ID, and then has no verified chain."""
        reader = await certificate(swarm, "reader", docker="read-only")
        reader.load_verify_locations(cadata=ca.pem.decode())
        reader.verify_flags &= ~ssl.VERIFY_X509_STRICT

        def write_after_resuming(context, meanwhile=lambda: None):
            def connect(session=None):
                plain = create_connection(("127.0.0.1", port))
                return context.wrap_socket(plain, server_hostname="127.0.0.1", session=session)

            context.maximum_version = ssl.TLSVersion.TLSv1_2
            with connect() as first:
                first.sendall(b"HEAD /_ping HTTP/1.1\r\n\r\n")
                assert first.recv(12) == b"HTTP/1.1 200"
                meanwhile()
                with connect(first.session) as second, suppress(OSError):
                    assert second.session_reused
                    second.sendall(f"{self.WRITE}\r\n\r\n".encode())
                    return second.recv(12)
            return b""

        def expire():
            future = SimpleNamespace(now=lambda _: datetime(2999, 1, 1, tzinfo=UTC))
            monkeypatch.setattr(remote_listener, "datetime", future)

        pipeline = ca.client(ca.issue())
        assert await asyncio.to_thread(write_after_resuming, reader) == b"HTTP/1.1 403"
        assert await asyncio.to_thread(write_after_resuming, pipeline) == b"HTTP/1.1 400"
        assert await asyncio.to_thread(write_after_resuming, pipeline, expire) == b""
