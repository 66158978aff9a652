"""Loads this node's certificate from disk, or requests a new one from a manager.

Source: SwarmKit ``ca/certificates.go``, ``api/ca.proto``.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Final

import grpc
import grpc.aio

from agent.config import Options
from agent.member.manager_client import ManagerClient
from agent.session.service import manager_error
from swarm.api.docker.swarmkit import ca_pb2, ca_pb2_grpc, types_pb2
from swarm.contract import CERTIFICATES, VERSION_KEY
from swarm.errors import DeadlineError, PermissionDeniedError, PreconditionError, WireError
from swarm.identity.authority import new_key_and_csr
from swarm.identity.certs import Credentials, Role, certificates_untrusted, roots_untrusted
from swarm.identity.keystore import KeyStore, LockedError
from swarm.model import IssuanceState, NodeAvailability
from swarm.net.dialer import TlsDialer
from swarm.net.tls import explain_silence
from swarm.release import version
from swarm.util.disk import on_disk

CALL_TIMEOUT: Final = 5.0
"""Timeout for one query of the CA, in seconds. Docker engines use the same."""

SUBMIT_TIMEOUT: Final = 30.0
"""Timeout for submitting a signing request, which the managers must commit, in seconds."""

ISSUE_TIMEOUT: Final = 20.0
"""How long to wait for a requested certificate to be issued, in seconds."""

_POLL_INTERVAL: Final = 0.2
_ISSUED: Final = frozenset({IssuanceState.ISSUED, IssuanceState.ROTATE})


async def load_credentials(settings: Options, unlock_key: bytes = b"") -> Credentials:
    """Read the certificate from disk; raise SwarmError if it is lost, damaged or locked."""
    store = KeyStore(settings.state_dir / CERTIFICATES)
    try:
        credentials = await on_disk(store.load, unlock_key or None)
    except LockedError:  # With autolock, only the running manager has the key.
        key = await ManagerClient(settings.run_dir, status=None).unlock_key()
        credentials = await on_disk(store.load, key)
    if credentials is None or credentials.cert_pem is None:
        raise PreconditionError(
            f"the certificates of this node are missing from {store.directory}: "
            "leave the swarm with --force and join again"
        )
    return credentials


def expiry(credentials: Credentials) -> datetime:
    return certificates_untrusted(credentials.cert_pem or b"")[0].not_valid_after_utc


def expiry_problem(credentials: Credentials, now: datetime) -> str:
    """Return an error message with a remedy if the certificate has expired, or an empty string."""
    end = expiry(credentials)
    if now <= end:
        return ""
    return (
        f"this node's certificate expired on {end:%Y-%m-%d at %H:%M} UTC: "
        "correct the host's clock if it is wrong, "
        "otherwise run 'swarm leave --force' and join the swarm again"
    )


def is_manager(credentials: Credentials) -> bool:
    """Return whether the certificate is a manager's."""
    identity = credentials.identity
    return identity is not None and identity.role is Role.MANAGER


async def fetch_root(channel: grpc.aio.Channel, dialer: TlsDialer, target: str) -> bytes:
    """Fetch a manager's root certificates as PEM. The caller decides whether to trust them."""
    stub = ca_pb2_grpc.CAStub(channel)
    with _explained(dialer, target):
        answer = await stub.GetRootCACertificate(
            ca_pb2.GetRootCACertificateRequest(), timeout=CALL_TIMEOUT
        )
    root: bytes = answer.certificate
    roots_untrusted(root, datetime.now(UTC))
    return root


async def request_certificate(
    channel: grpc.aio.Channel,
    dialer: TlsDialer,
    target: str,
    *,
    token: str = "",
    availability: NodeAvailability = NodeAvailability.ACTIVE,
) -> tuple[str, bytes, bytes]:
    """Generate a key, and request a certificate for it from a manager.

    Return the node ID, the certificate and the key, the last two as PEM. The caller must verify the
    certificate.

    Args:
        channel: the channel to the manager. For a renewal, it must be authenticated with the
            current certificate.
        dialer: the channel's dialer, which records why a connection failed.
        target: the manager's address, for error messages.
        token: the join token, or empty for a renewal.
        availability: the initial availability of a new node.
    """
    key_pem, csr = await asyncio.to_thread(new_key_and_csr)
    stub = ca_pb2_grpc.NodeCAStub(channel)
    request = ca_pb2.IssueNodeCertificateRequest(
        csr=csr,
        token=token,
        availability=types_pb2.NodeAvailability.Value(f"NODE_AVAILABILITY_{availability.name}"),
    )
    with _explained(dialer, target):
        answer = await stub.IssueNodeCertificate(
            request, timeout=SUBMIT_TIMEOUT, metadata=((VERSION_KEY, version()),)
        )
    # Ignore ``node_membership``: Docker engines reset it to pending at every ``docker node
    # update``.
    node_id: str = answer.node_id
    if not 0 < len(node_id) <= 64:
        raise WireError(f"manager {target} returned an invalid node id")
    try:
        async with asyncio.timeout(ISSUE_TIMEOUT):
            while True:
                cert_pem = await _poll(stub, dialer, target, node_id, csr)
                if cert_pem is not None:
                    break
                await asyncio.sleep(_POLL_INTERVAL)
    except TimeoutError as error:
        raise DeadlineError(f"manager {target} did not issue a certificate in time") from error
    return node_id, cert_pem, key_pem


async def _poll(
    stub: ca_pb2_grpc.NodeCAAsyncStub, dialer: TlsDialer, target: str, node_id: str, csr: bytes
) -> bytes | None:
    """Return the certificate for ``csr``, or None if it has not been issued yet."""
    request = ca_pb2.NodeCertificateStatusRequest(node_id=node_id)
    with _explained(dialer, target):
        try:
            answer = await stub.NodeCertificateStatus(request, timeout=CALL_TIMEOUT)
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
                return None  # the manager answers once the certificate is issued
            raise
    state = int(answer.status.state)
    if state == IssuanceState.FAILED:
        raise PermissionDeniedError(
            f"manager {target} refused the certificate: {answer.status.err[:200]}"
        )
    issued = state in _ISSUED and answer.certificate.csr == csr
    return bytes(answer.certificate.certificate) if issued else None


@contextlib.contextmanager
def _explained(dialer: TlsDialer, target: str) -> Iterator[None]:
    """Convert gRPC errors into SwarmErrors that include the cause of a failed connection."""
    try:
        yield
    except grpc.aio.AioRpcError as error:
        if error.code() in {grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED}:
            dial_error = dialer.last_error(target)
            if dial_error is not None:
                raise dial_error from error
        if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
            raise DeadlineError(explain_silence(target)) from error
        raise manager_error(error, target) from error
