"""Serves Docker's API to remote clients over TLS, if the daemon is configured to do so.

Every client needs a certificate from ``swarm client-cert create --docker``. Its connection is
decrypted here, and goes on to ``docker.sock``. For read-only clients and browsers, only requests
built by :mod:`swarmctl.engineapi.access` are passed on.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
from collections.abc import Awaitable, Callable, Collection
from pathlib import Path
from typing import Final

import structlog
from cryptography import x509

from swarm.api.docker.swarmkit import objects_pb2
from swarm.api.overswarm.v1 import scheduler_pb2
from swarm.identity.authority import new_key_and_csr
from swarm.identity.certs import CertificateError, Credentials, Role, identity_of
from swarm.net.listener import CloseReason, ListenerLimits, TlsListener
from swarm.net.relay import CLOSE_TIMEOUT, RelayConnection, TlsConnection, relay
from swarm.net.sockets import connect_unix
from swarmctl.engineapi.access import reading_request
from swarmctl.engineapi.connection import response_to
from swarmctl.engineapi.daemon import Daemon
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.head import parse_head_untrusted

CHECK_SECONDS: Final = 5.0
"""Interval between revocation checks. A revoked certificate stays usable until the next one."""

TRUST_SECONDS: Final = 30.0
"""How long to trust the cached list of valid certificates while the managers are unavailable."""

RENEWAL_SECONDS: Final = 300.0
"""Interval between renewals of the server certificate. A renewal also picks up a new root CA."""

_LIMITS: Final = ListenerLimits(member=256)
_NO_ACCESS: Final = (
    "this certificate does not grant access to the Docker API:"
    " create another one with 'swarm client-cert create --docker'"
)

_BROWSER_HEADERS: Final = (b"sec-fetch-site", b"origin")
"""Headers that browsers send with each request from a page, and that pages cannot remove."""

log = structlog.get_logger(component="engineapi")


class RemoteAccess:
    """Serves remote clients until cancelled, as long as this node is a manager.

    Args:
        listener: a TCP socket.
        daemon: the source of the list of valid certificates.
        api: the socket of the API.
        names: additional names and addresses at which clients reach this host.
    """

    def __init__(
        self, listener: socket.socket, daemon: Daemon, api: Path, names: Collection[str]
    ) -> None:
        self._socket = listener
        self._daemon = daemon
        self._api = api
        self._names = names

    async def run(self) -> None:
        clock = asyncio.get_running_loop().time
        server: _Server | None = None
        renew_at = trusted_until = 0.0
        async with asyncio.TaskGroup() as group:
            while True:
                try:
                    cluster = await self._daemon.cluster()
                    if server is None:
                        credentials = await self._credentials()
                        server = _Server(self._socket, credentials, self._api, self._daemon.cluster)
                        renew_at = clock() + RENEWAL_SECONDS
                        group.create_task(server.run())
                    elif clock() > renew_at:
                        server.reload(await self._credentials())
                        renew_at = clock() + RENEWAL_SECONDS
                    server.update(cluster)
                    trusted_until = clock() + TRUST_SECONDS
                except RefusedError as error:
                    log.warning("remote.unavailable", reason=error.detail or str(error))
                    if server is not None and clock() > trusted_until:
                        server.update(objects_pb2.Cluster())
                await asyncio.sleep(CHECK_SECONDS)

    async def _credentials(self) -> Credentials:
        """Get a certificate for the names of this host. Its key never leaves this process."""
        info = await self._daemon.info()
        names = {"localhost", "127.0.0.1", "::1", self._socket.getsockname()[0], *self._names}
        names |= {info.hostname, info.advertise_addr, info.data_path_addr} - {""}
        key, csr = new_key_and_csr()
        request = scheduler_pb2.IssueServerCertificateRequest(csr=csr, names=sorted(names))
        answer = await self._daemon.manager("IssueServerCertificate", request)
        return Credentials(root_pem=answer.root, cert_pem=answer.certificate, key_pem=key)


class _Server(TlsListener):
    """A TLS listener that accepts only clients whose certificate grants Docker API access."""

    def __init__(
        self,
        listener: socket.socket,
        credentials: Credentials,
        api: Path,
        cluster: Callable[[], Awaitable[objects_pb2.Cluster]],
    ) -> None:
        super().__init__(
            directory=api.parent, credentials=credentials, sockets=[listener], limits=_LIMITS
        )
        self.reload(credentials)
        self._api = api
        self._cluster = cluster
        self._cluster_id = ""
        self._names: dict[str, str] = {}
        """The user-assigned names of the valid client certificates, keyed by common name."""

    def reload(self, credentials: Credentials) -> None:
        super().reload(credentials)
        self._context.verify_mode = ssl.CERT_REQUIRED
        self._context.set_alpn_protocols(["http/1.1"])

    def update(self, cluster: objects_pb2.Cluster) -> None:
        """Update the set of valid certificates, and disconnect clients that are not in it."""
        self._cluster_id = cluster.id
        self._names = {
            certificate.cn: certificate.name for certificate in cluster.client_certificates
        }
        self.disconnect(set(self._members.values()) - self._names.keys())

    async def _established(self, client: TlsConnection, address: str) -> None:
        der = client.session.getpeercert(binary_form=True)
        try:
            identity = identity_of(x509.load_der_x509_certificate(der or b""))
        except (CertificateError, ValueError) as error:
            self._reject(CloseReason.SUBJECT, address, error)
            return
        if identity.node_id not in self._names:  # it may be new
            with contextlib.suppress(RefusedError):
                self.update(await self._cluster())
        name = self._names.get(identity.node_id)
        if name is None or identity.cluster_id != self._cluster_id:
            await _refuse(client, "this certificate was revoked, or is not for clients")
        elif identity.role not in {Role.READER, Role.ADMINISTRATOR}:
            await _refuse(client, _NO_ACCESS)
        else:
            self._members[client] = identity.node_id
            try:
                is_reader = identity.role is Role.READER
                await self._connect(
                    client, _Gate(client, f"{name} at {address}", is_reader=is_reader)
                )
            finally:
                del self._members[client]

    async def _connect(self, client: TlsConnection, gate: _Gate) -> None:
        client.half_open = True  # needed for: echo text | docker run -i
        try:
            await gate.adopt(await connect_unix(self._api))
        except OSError as error:
            await _refuse(client, f"the API is not responding: {error}")
            return
        await relay(client, gate, first_byte=self.limits.first_byte)


class _Gate(RelayConnection):
    """A relay to the API socket that authorises the request before forwarding it.

    Requests other than GET and HEAD are logged.
    """

    def __init__(self, client: TlsConnection, name: str, *, is_reader: bool) -> None:
        super().__init__()
        self._client = client
        self._name = name
        self._is_reader = is_reader
        self._head: bytearray | None = bytearray()

    def write(self, data: bytes) -> None:
        if self._head is None:
            if not self._is_reader:  # drop anything that follows a read-only client's request
                super().write(data)
            return
        self._head += data
        try:
            parsed = parse_head_untrusted(self._head)
            if parsed is None:
                return
            head, body = parsed
            self._head = None
            # Treat browsers as read-only: they send the user's certificate with requests from any
            # website.
            self._is_reader |= bool(head.values(*_BROWSER_HEADERS))
            if self._is_reader:
                head = reading_request(head)
                body = b""
        except RefusedError as error:
            # Discard all further data from this client.
            self._head = None
            self._is_reader = True
            self._client.write(response_to(error))
            self._client.close()
            return
        if head.method not in {"GET", "HEAD"}:
            log.info("remote.request", client=self._name, request=f"{head.method} {head.path}")
        super().write(bytes(head) + body)


async def _refuse(client: TlsConnection, reason: str) -> None:
    client.write(response_to(RefusedError(403, reason)))
    client.close()
    await asyncio.wait({client.closed}, timeout=CLOSE_TIMEOUT)
