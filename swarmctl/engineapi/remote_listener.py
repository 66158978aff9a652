"""Decrypts the connections of remote clients, and authorises each of their requests.

A certificate from ``swarm client-cert create --docker`` has the rights that the swarm gave it. For
read-only clients and browsers, only requests built by :mod:`swarmctl.engineapi.access` are passed
on. Any other certificate from the operator's own CA has full access, as it has on dockerd.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
from collections.abc import Awaitable, Callable, Collection, Container, Coroutine
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

import structlog
from cryptography import x509

from swarm.api.docker.swarmkit import objects_pb2
from swarm.docker.tls_files import authorities
from swarm.docker.tls_port import TlsPort
from swarm.identity.certs import CertificateError, Credentials, Identity, Role, identity_of
from swarm.identity.origin import CURRENT_CLIENT, OPERATOR_ROLE, Origin
from swarm.net.limiter import PatientLimiter
from swarm.net.listener import CloseReason, ListenerLimits, TlsListener
from swarm.net.relay import CLOSE_TIMEOUT, RelayConnection, TlsConnection, relay
from swarm.net.sockets import TcpTimers
from swarmctl.engineapi.access import reading_request
from swarmctl.engineapi.client_chain import ClientChain
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.transport.connection import HEAD_SECONDS, Connections
from swarmctl.engineapi.transport.exchange import Exchange, format_refusal
from swarmctl.engineapi.transport.streams import Stream

LEAVE_SECONDS: Final = 10.0
"""How long a client that has made this node leave its swarm stays connected for the response."""

MAX_HANDSHAKES: Final = 1024
"""Number of unfinished handshakes at which further connections wait in the backlog."""

HANDSHAKE_PATIENCE: Final = 3.0
"""Seconds after which the oldest handshake must make room for a waiting connection."""

_LIMITS: Final = ListenerLimits(
    handshake=HEAD_SECONDS,
    first_byte=HEAD_SECONDS,
    patience=HANDSHAKE_PATIENCE,
    timers=TcpTimers(idle=15, interval=15, probes=9, ack_timeout=0),
)
"""The timeouts are dockerd's. Like dockerd, this port does not limit authenticated clients."""

_NOT_TLS: Final = "Client sent an HTTP request to an HTTPS server: use --tlsverify"
_REVOKED: Final = "this certificate was revoked, or is not for clients"
_EXPIRED: Final = "this certificate has expired: create another with 'swarm client-cert create'"
_NO_ACCESS: Final = (
    "this certificate does not grant access to the Docker API:"
    " create another one with 'swarm client-cert create --docker'"
)

_BROWSER_HEADERS: Final = (b"sec-fetch-site", b"origin")
"""Headers that browsers send with each request from a page, and that pages cannot remove."""

log = structlog.get_logger(component="engineapi")


class _User(NamedTuple):
    """An authenticated client of the swarm."""

    identity: Identity
    origin: Origin
    expires: datetime


class _Client(NamedTuple):
    """A connected client."""

    stream: Stream
    """The HTTP server's end of the connection."""
    certificate: x509.Certificate
    chain: ClientChain | None
    """The way to the operator's CA, or None for a client of the swarm."""
    address: str


class RemoteListener(TlsListener):
    """A TLS listener that accepts only clients whose certificate grants Docker API access.

    ``operator`` are the operator's own credentials. They replace the swarm's server certificate,
    and their CAs are trusted in addition to the swarm's.
    """

    def __init__(
        self,
        listener: socket.socket,
        credentials: Credentials,
        connections: Connections,
        cluster: Callable[[], Awaitable[objects_pb2.Cluster]],
        spawn: Callable[[Coroutine[Any, Any, None]], None],
        *,
        operator: Credentials | None = None,
    ) -> None:
        super().__init__(
            directory=Path(),  # unused, because nothing is relayed to gRPC
            credentials=credentials,
            sockets=[listener],
            limits=_LIMITS,
        )
        self._handshakes = PatientLimiter(MAX_HANDSHAKES, HANDSHAKE_PATIENCE)
        self._operator = operator
        self._authorities = authorities(operator) if operator else set()
        self._verified: dict[x509.Certificate, ClientChain] = {}
        """The operator's clients so far. A resumed TLS 1.2 session has no chain to verify."""
        self._roots = credentials.root_pem
        self.reload(credentials)
        self._connections = connections
        self._cluster = cluster
        self._spawn = spawn
        self._clients: dict[RelayConnection, _Client] = {}
        self._server_addresses = WeakKeyDictionary[RelayConnection, tuple[str, int]]()
        """The address and port to which each client has connected."""
        self._cluster_id = ""
        self._names: dict[str, str] = {}
        """The user-assigned names of the valid client certificates, keyed by common name."""
        self._leaving: set[RelayConnection] = set()
        """The connections whose last request tells this node to leave the swarm."""
        self._has_left = False

    def close(self) -> None:
        """Stop listening. A stalled handshake must not keep a retired process alive."""
        super().close()
        for handshake in self._handshakes:
            handshake.cancel()

    def reload(self, credentials: Credentials) -> None:
        if self._operator is None:
            super().reload(credentials)
        else:
            roots = self._operator.root_pem + credentials.root_pem
            super().reload(replace(self._operator, root_pem=roots))
            # dockerd trusts every certificate in its CA file, even if that is not a root.
            self._context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        self._context.verify_mode = ssl.CERT_REQUIRED
        self._context.set_alpn_protocols(["http/1.1"])
        if credentials.root_pem != self._roots:  # Clients must authenticate against the new roots.
            self._roots = credentials.root_pem
            self.disconnect(set(self._members.values()))

    def update(self, cluster: objects_pb2.Cluster) -> None:
        """Update the set of valid certificates, and disconnect clients that are not in it."""
        if self._has_left:
            return
        self._cluster_id = cluster.id
        self._names = {
            certificate.cn: certificate.name for certificate in cluster.client_certificates
        }
        self.disconnect(set(self._members.values()) - self._names.keys())

    def begin_access(self, credentials: Credentials) -> None:
        """Admit the clients of the swarm that has issued ``credentials``."""
        self.reload(credentials)
        self._has_left = False

    async def end_access(self) -> None:
        """Cut off the swarm's clients. One that made this node leave first gets its response."""
        self._has_left = True
        self._names = {}
        for client in self._members.keys() - self._leaving:
            self._cut(client)
        if self._leaving:
            await asyncio.wait({client.closed for client in self._leaving}, timeout=LEAVE_SECONDS)

    def disconnect(self, members: Container[str]) -> None:
        for client, name in tuple(self._members.items()):
            if name in members:
                self._cut(client)

    def keep_admitted(self, port: TlsPort, trusted: Collection[bytes]) -> None:
        """Cut off the clients that a later daemon's port would not admit.

        ``trusted`` are the CAs in its files. :meth:`update` covers the swarm's own rules.
        """
        now = datetime.now(UTC)
        for connection, client in tuple(self._clients.items()):
            if client.chain is None:
                is_valid = now <= client.certificate.not_valid_after_utc
            else:
                is_valid = client.chain.leads_to(trusted, now)
            if not (is_valid and port.listens_on(*self._server_addresses[connection])):
                subject = client.certificate.subject.rfc4514_string()
                log.info("remote.access.ended", client=f"{subject} at {client.address}")
                self._cut(connection)

    def _cut(self, client: RelayConnection) -> None:
        """Close a connection, without making it look as if the client had left."""
        self._clients[client].stream.abandon()
        client.abort()

    async def _serve(self, sock: socket.socket, peer: Any) -> None:
        """Serve a client in a task that outlives the listener."""
        self._spawn(self._serve_detached(socket.socket(fileno=sock.detach()), peer))

    async def _serve_detached(self, sock: socket.socket, peer: Any) -> None:
        with sock:
            sock.setblocking(False)
            host = peer[0].removeprefix("::ffff:")  # an IPv4 client of a dual-stack socket
            await super()._serve(sock, (host, peer[1]))

    async def _handshake(self, client: TlsConnection, sock: socket.socket, address: str) -> bool:
        client.half_open = True  # A request and a half-close may arrive with the handshake.
        self._server_addresses[client] = sock.getsockname()[:2]
        return await super()._handshake(client, sock, address)

    async def _turn_away(self, client: TlsConnection, error: ssl.SSLError, /) -> None:
        if error.reason == "HTTP_REQUEST" and not client.transport.is_closing():
            client.transport.write(format_refusal(RefusedError(400, _NOT_TLS)))
        await super()._turn_away(client, error)

    async def _established(self, client: TlsConnection, address: str) -> None:
        der = client.session.getpeercert(binary_form=True)
        try:
            certificate = x509.load_der_x509_certificate(der or b"")
            identity = self._identify(certificate, client.session)
        except (CertificateError, ValueError) as error:
            self._reject(CloseReason.SUBJECT, address, error)
            return
        if identity is None:
            origin = Origin(certificate.subject.rfc4514_string(), "", OPERATOR_ROLE, address)
            await self._serve_http(client, certificate, address, partial(_attribute_change, origin))
            return
        if identity.node_id not in self._names:  # The certificate may be new.
            with contextlib.suppress(RefusedError):
                self.update(await self._cluster())
        name = self._names.get(identity.node_id)
        if name is None or identity.cluster_id != self._cluster_id:
            await _refuse(client, _REVOKED)
        elif identity.role not in {Role.READER, Role.ADMINISTRATOR}:
            await _refuse(client, _NO_ACCESS)
        else:
            origin = Origin(name, identity.node_id, identity.role.value, address)
            user = _User(identity, origin, certificate.not_valid_after_utc)
            self._members[client] = identity.node_id
            try:
                authorise = partial(self._authorise, client, user)
                await self._serve_http(client, certificate, address, authorise)
            finally:
                del self._members[client]
                self._leaving.discard(client)

    def _identify(self, certificate: x509.Certificate, session: ssl.SSLObject) -> Identity | None:
        """Return a client's identity in the swarm, or None for a client of the operator's CA.

        The swarm's rules come first, because the operator's CA may also be the swarm's.
        """
        try:
            return identity_of(certificate)
        except CertificateError:
            if not self._is_from_operator(certificate, session):
                raise
            return None

    def _is_from_operator(self, certificate: x509.Certificate, session: ssl.SSLObject) -> bool:
        """Return whether a certificate leads to the operator's CAs, and has not expired since."""
        now = datetime.now(UTC)
        self._verified = {
            known: chain
            for known, chain in self._verified.items()
            if now <= known.not_valid_after_utc
        }
        if session.session_reused:
            return certificate in self._verified
        chain = ClientChain.of(session)
        if self._authorities.isdisjoint(chain.verified):
            return False
        self._verified[certificate] = chain
        return True

    async def _serve_http(
        self,
        client: TlsConnection,
        certificate: x509.Certificate,
        address: str,
        authorise: Callable[[Exchange], None],
    ) -> None:
        """Relay the decrypted connection to the HTTP server."""
        relay_end, server_end = socket.socketpair()
        self._clients[client] = _Client(
            self._connections.add(server_end, authorise),
            certificate,
            self._verified.get(certificate),
            address,
        )
        try:
            plain = RelayConnection()
            await plain.adopt(relay_end)
            await relay(client, plain, first_byte=self.limits.first_byte, is_patient=True)
        finally:
            del self._clients[client]

    def _authorise(self, client: TlsConnection, user: _User, exchange: Exchange) -> None:
        """Check one request, and log it unless it only reads.

        The certificate is checked again, because a connection can outlive it.
        """
        if user.identity.node_id not in self._names:
            raise RefusedError(403, _REVOKED)
        if datetime.now(UTC) > user.expires:
            raise RefusedError(403, _EXPIRED)
        head = exchange.head
        # Treat browsers as read-only: they send the user's certificate with requests from any
        # website.
        if user.identity.role is Role.READER or head.values(*_BROWSER_HEADERS):
            exchange.head = reading_request(head)
            exchange.ignore_body()
            return
        _attribute_change(user.origin, exchange)
        if head.method == "POST" and head.path.endswith("/swarm/leave"):
            exchange.keep_alive = False
            self._leaving.add(client)


def _attribute_change(origin: Origin, exchange: Exchange) -> None:
    """Name the client of a request in this node's log, and in calls to the managers."""
    head = exchange.head
    if head.method not in {"GET", "HEAD"}:
        CURRENT_CLIENT.set(origin)
        label = f"{origin.name} at {origin.address}"
        log.info("remote.request", client=label, request=f"{head.method} {head.path}")


async def _refuse(client: TlsConnection, reason: str) -> None:
    client.write(format_refusal(RefusedError(403, reason)))
    client.close()
    await asyncio.wait({client.closed}, timeout=CLOSE_TIMEOUT)
