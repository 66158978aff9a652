"""Joining and renewing over real TLS connections, against a CA that can misbehave."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import random
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
from support.harness.ports import free_port

from agent.member.join import join
from agent.member.renewal import (
    BACKOFF_BASE,
    BACKOFF_MAX,
    DEMAND_DELAY,
    CertificateRenewer,
    RenewalSchedule,
)
from swarm.api.docker.swarmkit import ca_pb2, ca_pb2_grpc, types_pb2
from swarm.errors import (
    InvalidArgumentError,
    PermissionDeniedError,
    SwarmError,
    UnavailableError,
)
from swarm.identity.authority import SigningCA, new_key_and_csr, new_root
from swarm.identity.certs import Credentials, Role
from swarm.identity.ids import new_id
from swarm.identity.token import JoinToken, TokenError, new_token
from swarm.model import Peer
from swarm.net.dialer import TlsDialer
from swarm.net.listener import Server, TlsListener, server_socket

NOW = datetime.now(UTC)
CLUSTER = new_id()


@dataclass
class Authority:
    """The CA services of a manager, with real certificates."""

    root: SigningCA
    token: JoinToken
    role: Role = Role.WORKER
    busy: int = 0
    fail: str = ""
    stale_csr: bool = False
    membership: types_pb2.NodeMembership.ValueType = types_pb2.NODE_MEMBERSHIP_ACCEPTED
    calls: int = 0
    issued: dict[str, types_pb2.Certificate] = field(default_factory=dict)
    node_id: str = ""

    async def GetRootCACertificate(self, _: Any, __: Any) -> ca_pb2.GetRootCACertificateResponse:  # noqa: N802
        return ca_pb2.GetRootCACertificateResponse(certificate=self.root.cert_pem)

    async def IssueNodeCertificate(  # noqa: N802
        self, request: ca_pb2.IssueNodeCertificateRequest, context: Any
    ) -> ca_pb2.IssueNodeCertificateResponse:
        self.calls += 1
        if self.busy:
            self.busy -= 1
            await context.abort(grpc.StatusCode.ABORTED, "no leader yet")
        if request.token not in {"", str(self.token)}:
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, "A valid join token is necessary")
        node_id = self.node_id or new_id()
        self.issued[node_id] = types_pb2.Certificate(
            csr=b"" if self.stale_csr else request.csr,
            certificate=self.root.issue(
                request.csr, node_id=node_id, cluster_id=CLUSTER, role=self.role, now=NOW
            ),
        )
        return ca_pb2.IssueNodeCertificateResponse(node_id=node_id, node_membership=self.membership)

    async def NodeCertificateStatus(  # noqa: N802
        self, request: ca_pb2.NodeCertificateStatusRequest, _: Any
    ) -> ca_pb2.NodeCertificateStatusResponse:
        return ca_pb2.NodeCertificateStatusResponse(
            status=types_pb2.IssuanceStatus(state=4 if self.fail else 3, err=self.fail),  # type: ignore[arg-type]
            certificate=self.issued[request.node_id],
        )


def _issue(
    root: SigningCA, node_id: str, role: Role, validity: timedelta | None = None
) -> Credentials:
    key, csr = new_key_and_csr()
    options = {} if validity is None else {"validity": validity}
    cert = root.issue(csr, node_id=node_id, cluster_id=CLUSTER, role=role, now=NOW, **options)
    return Credentials(root_pem=root.cert_pem, cert_pem=cert, key_pem=key)


@contextlib.asynccontextmanager
async def _serving(authority: Authority, directory: Path) -> AsyncIterator[str]:
    """Serve an authority as a manager does, and yield its ``host:port``."""
    front = TlsListener(
        directory=directory / "front",
        credentials=_issue(authority.root, new_id(), Role.MANAGER),
        listen=[("127.0.0.1", 0)],
    )
    front.bind()
    server = grpc.aio.server()
    ca_pb2_grpc.add_CAServicer_to_server(authority, server)  # type: ignore[arg-type]
    ca_pb2_grpc.add_NodeCAServicer_to_server(authority, server)  # type: ignore[arg-type]
    for each in Server:
        server.add_insecure_port(f"unix:{server_socket(directory / 'front', each)}")
    await server.start()
    async with asyncio.timeout(20), asyncio.TaskGroup() as group:
        running = group.create_task(front.run())
        host, port = front.addresses[0]
        try:
            yield f"{host}:{port}"
        finally:
            running.cancel()
            await server.stop(None)


@pytest.fixture
def authority() -> Authority:
    root = new_root(NOW)
    # The servicer must have every method of the service.
    authority = Authority(root=root, token=new_token(root.cert_pem))
    authority.GetUnlockKey = None  # type: ignore[attr-defined]
    return authority


async def test_join_returns_a_certificate_for_this_cluster(
    authority: Authority, tmp_path: Path
) -> None:
    async with _serving(authority, tmp_path) as target:
        joined, manager = await join([target], str(authority.token), directory=tmp_path / "dial")
    assert joined.identity.cluster_id == CLUSTER
    assert joined.identity.role is Role.WORKER
    assert manager == target


async def test_token_of_another_cluster_is_rejected_before_a_request(
    authority: Authority, tmp_path: Path
) -> None:
    other = new_token(new_root(NOW).cert_pem)
    async with _serving(authority, tmp_path) as target:
        with pytest.raises(PermissionDeniedError, match="does not belong to the cluster at"):
            await join([target], str(other), directory=tmp_path / "dial")
    assert authority.calls == 0


async def test_old_token_is_reported_after_one_attempt(
    authority: Authority, tmp_path: Path
) -> None:
    """Docker engines try five times."""
    rotated = dataclasses.replace(authority.token, secret="0" * 25)
    async with _serving(authority, tmp_path) as target:
        with pytest.raises(InvalidArgumentError, match="A valid join token is necessary"):
            await join([target], str(rotated), directory=tmp_path / "dial")
    assert authority.calls == 1


@pytest.mark.parametrize("text", ["", "SWMTKN-1-abc", "SWMTKN-9-a-b", "hello"])
async def test_malformed_token(text: str, tmp_path: Path) -> None:
    with pytest.raises(TokenError):
        await join(["127.0.0.1:1"], text, directory=tmp_path / "dial")


async def test_refused_connection_is_reported_with_its_address(
    authority: Authority, tmp_path: Path
) -> None:
    address = _unused_address()
    with pytest.raises(UnavailableError, match=f"refused by {address}"):
        await join([address], str(authority.token), directory=tmp_path / "dial")


async def test_server_that_is_no_manager_is_reported_with_its_address(
    authority: Authority, tmp_path: Path
) -> None:
    async def talk(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        writer.close()

    server = await asyncio.start_server(talk, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    try:
        with pytest.raises(UnavailableError, match=f"127.0.0.1:{port}"):
            await join([f"127.0.0.1:{port}"], str(authority.token), directory=tmp_path / "dial")
    finally:
        server.close()


async def test_next_manager_is_tried(authority: Authority, tmp_path: Path) -> None:
    async with _serving(authority, tmp_path) as target:
        joined = await join(
            [_unused_address(), target], str(authority.token), directory=tmp_path / "dial"
        )
    assert joined[1] == target


async def test_join_waits_for_a_leader(
    authority: Authority, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("agent.member.join._PAUSE", 0.001)
    authority.busy = 2
    async with _serving(authority, tmp_path) as target:
        await join([target], str(authority.token), directory=tmp_path / "dial")
    assert authority.calls == 3


async def test_the_certificate_decides_the_role(authority: Authority, tmp_path: Path) -> None:
    authority.role = Role.MANAGER
    async with _serving(authority, tmp_path) as target:
        joined = await join([target], str(authority.token), directory=tmp_path / "dial")
    assert joined[0].identity.role is Role.MANAGER


async def test_failed_issuance_reports_the_managers_reason(
    authority: Authority, tmp_path: Path
) -> None:
    authority.fail = "external signer is down"
    async with _serving(authority, tmp_path) as target:
        with pytest.raises(PermissionDeniedError, match="external signer is down"):
            await join([target], str(authority.token), directory=tmp_path / "dial")


async def test_certificate_for_an_older_request_is_ignored(
    authority: Authority, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("agent.member.certificate.ISSUE_TIMEOUT", 0.5)
    authority.stale_csr = True
    async with _serving(authority, tmp_path) as target:
        with pytest.raises(SwarmError, match="in time"):
            await join([target], str(authority.token), directory=tmp_path / "dial")


@pytest.mark.parametrize("remotes", [[], ["a"] * 100, ["x:y:z"]])
async def test_bad_manager_addresses_are_rejected(remotes: list[str], tmp_path: Path) -> None:
    with pytest.raises(InvalidArgumentError):
        await join(remotes, str(new_token(b"root")), directory=tmp_path / "dial")


def _unused_address() -> str:
    return f"127.0.0.1:{free_port()}"


@dataclass
class Renewing:
    """A renewer, and everything it installed."""

    renewer: CertificateRenewer
    installed: list[Credentials]
    files: list[Credentials]
    """The credentials on disk, as the manager process leaves them."""


class TestRenewal:
    @contextlib.asynccontextmanager
    async def _renewing(
        self, authority: Authority, directory: Path, node_id: str, role: Role = Role.WORKER
    ) -> AsyncIterator[Renewing]:
        installed: list[Credentials] = []
        credentials = _issue(authority.root, node_id, role)
        files = [credentials]

        async def load() -> Credentials:
            return files[0]

        async def install(new: Credentials) -> None:
            installed.append(new)

        async with _serving(authority, directory) as target, asyncio.TaskGroup() as group:
            dialer = TlsDialer(directory=directory / "dial", credentials=credentials)
            renewer = CertificateRenewer(
                credentials,
                dialer=dialer,
                managers=lambda: (Peer(node_id="m", addr=target),),
                load=load,
                install=install,
                changed=lambda: None,
                rng=random.Random(1),
            )
            tasks = [group.create_task(dialer.run()), group.create_task(renewer.run())]
            yield Renewing(renewer, installed, files)
            for task in tasks:
                task.cancel()

    async def _until_installed(self, renewing: Renewing) -> Credentials:
        while not renewing.installed:  # noqa: ASYNC110  # another task installs it
            await asyncio.sleep(0.005)
        return renewing.installed[0]

    async def test_renewal_keeps_identity_and_root(
        self, authority: Authority, tmp_path: Path
    ) -> None:
        authority.node_id = new_id()
        async with self._renewing(authority, tmp_path, authority.node_id) as renewing:
            before = renewing.renewer.credentials
            await renewing.renewer.renew(None)
            renewed = renewing.renewer.credentials
        assert renewing.installed == [renewed]
        assert renewed.identity == before.identity
        assert renewed.root_pem == before.root_pem
        assert renewed.key_pem != before.key_pem

    async def test_pending_membership_is_ignored(
        self, authority: Authority, tmp_path: Path
    ) -> None:
        """Engines report it after every ``docker node update``, but still issue certificates."""
        authority.node_id = new_id()
        authority.membership = types_pb2.NODE_MEMBERSHIP_PENDING
        async with self._renewing(authority, tmp_path, authority.node_id) as renewing:
            await renewing.renewer.renew(None)
        assert len(renewing.installed) == 1

    async def test_certificate_of_another_node_is_rejected(
        self, authority: Authority, tmp_path: Path
    ) -> None:
        async with self._renewing(authority, tmp_path, new_id()) as renewing:
            with pytest.raises(PermissionDeniedError, match="another node"):
                await renewing.renewer.renew(None)
        assert renewing.installed == []

    async def test_certificate_of_another_role_is_rejected(
        self, authority: Authority, tmp_path: Path
    ) -> None:
        authority.node_id = new_id()
        async with self._renewing(authority, tmp_path, authority.node_id) as renewing:
            with pytest.raises(UnavailableError, match="another role"):
                await renewing.renewer.renew(Role.MANAGER)
        assert renewing.installed == []

    async def test_demanded_role_is_renewed_at_once(
        self, authority: Authority, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """Also on a manager that is demoted; otherwise its own process renews its certificate."""
        monkeypatch.setattr("agent.member.renewal.DEMAND_DELAY", 0.0)
        authority.node_id = new_id()
        async with self._renewing(authority, tmp_path, authority.node_id, Role.MANAGER) as renewing:
            renewing.renewer.demand(Role.WORKER)
            renewed = await self._until_installed(renewing)
        assert renewed.identity is not None
        assert renewed.identity.role is Role.WORKER

    async def test_manager_loads_what_its_own_process_renewed(
        self, authority: Authority, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr("agent.member.renewal.FAST_FILE_CHECK", 0.0)
        node_id = new_id()
        async with self._renewing(authority, tmp_path, node_id, Role.MANAGER) as renewing:
            renewing.files[0] = _issue(authority.root, node_id, Role.MANAGER)
            renewing.renewer.demand(Role.MANAGER)
            assert await self._until_installed(renewing) == renewing.files[0]
        assert authority.calls == 0

    async def test_offered_root_must_verify_the_current_certificate(
        self, authority: Authority, tmp_path: Path
    ) -> None:
        async with self._renewing(authority, tmp_path, new_id()) as renewing:
            before = renewing.renewer.credentials
            other = new_root(NOW).cert_pem
            renewing.renewer.offer_root(other)
            await asyncio.sleep(0.05)
            assert renewing.renewer.credentials == before
            renewing.renewer.offer_root(before.root_pem + other)
            assert (await self._until_installed(renewing)).root_pem == before.root_pem + other


def test_renewal_schedule() -> None:
    root = new_root(NOW)
    cert = _issue(root, new_id(), Role.WORKER, timedelta(hours=10)).cert_pem
    assert cert is not None
    start, length = NOW.timestamp() - 3600, 11 * 3600.0  # certificates are valid an hour early
    for seed in range(20):
        schedule = RenewalSchedule(cert, random.Random(seed))
        assert start + 0.5 * length - 1 <= schedule.at <= start + 0.8 * length + 1
    now = NOW.timestamp()
    schedule.demanded(Role.WORKER, now)
    assert schedule.at == pytest.approx(now + DEMAND_DELAY)
    pauses = []
    for _ in range(14):
        schedule.failed(now)
        pauses.append(schedule.at - now)
    assert pauses[:3] == pytest.approx([BACKOFF_BASE, 2 * BACKOFF_BASE, 4 * BACKOFF_BASE])
    assert pauses[-1] == pytest.approx(BACKOFF_MAX)
    assert schedule.role is Role.WORKER
    schedule.renewed(cert)
    assert schedule.role is None
    assert schedule.at > now + 3600
