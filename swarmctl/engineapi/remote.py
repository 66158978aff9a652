"""Serves Docker's API to remote clients over TLS, if the daemon is configured to do so.

Every client needs a certificate from ``swarm client-cert create --docker``. Its connection is
decrypted here, and each of its requests is authorised. For read-only clients and browsers, only
requests built by :mod:`swarmctl.engineapi.access` are passed on.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
from collections.abc import Awaitable, Callable, Collection, Container, Coroutine
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import structlog
from cryptography import x509

from swarm.api.docker.swarmkit import objects_pb2
from swarm.api.overswarm.v1 import local_pb2, scheduler_pb2
from swarm.identity.authority import new_key_and_csr
from swarm.identity.certs import CertificateError, Credentials, Identity, Role, identity_of
from swarm.net.listener import CloseReason, ListenerLimits, TlsListener
from swarm.net.relay import CLOSE_TIMEOUT, RelayConnection, TlsConnection, relay
from swarm.net.sockets import BACKLOG
from swarmctl.engineapi.access import reading_request
from swarmctl.engineapi.errors import RefusedError, require_manager
from swarmctl.engineapi.transport.connection import Connections
from swarmctl.engineapi.transport.exchange import Exchange, format_refusal
from swarmctl.engineapi.transport.streams import Interrupt, Stream, race
from swarmctl.engineapi.upstream.daemon import Daemon
from swarmctl.engineapi.upstream.membership import wait_for_leave

CHECK_SECONDS: Final = 5.0
"""Interval between revocation checks. A revoked certificate stays usable until the next one."""

TRUST_SECONDS: Final = 30.0
"""How long to trust the cached list of valid certificates while the managers are unavailable."""

RENEWAL_SECONDS: Final = 300.0
"""Interval between renewals of the server certificate. A renewal also picks up a new root CA."""

RETRY_SECONDS: Final = 2.0
"""Pause after the server could not start, as on a worker or a locked manager."""

LEAVE_SECONDS: Final = 10.0
"""How long a client that has made this node leave its swarm stays connected for the response."""

_LIMITS: Final = ListenerLimits(member=256)
_REVOKED: Final = "this certificate was revoked, or is not for clients"
_EXPIRED: Final = "this certificate has expired: create another with 'swarm client-cert create'"
_NO_ACCESS: Final = (
    "this certificate does not grant access to the Docker API:"
    " create another one with 'swarm client-cert create --docker'"
)

_BROWSER_HEADERS: Final = (b"sec-fetch-site", b"origin")
"""Headers that browsers send with each request from a page, and that pages cannot remove."""

log = structlog.get_logger(component="engineapi")


class RemoteAccess:
    """Serves remote clients until cancelled, as long as this node is a manager.

    It makes no calls to the daemon until the first client connects.

    Args:
        listener: a TCP socket.
        daemon: the source of the list of valid certificates.
        connections: serves the decrypted connections.
        names: additional names and addresses at which clients reach this host.
    """

    def __init__(
        self,
        listener: socket.socket,
        daemon: Daemon,
        connections: Connections,
        names: Collection[str],
    ) -> None:
        self._socket = listener
        self._daemon = daemon
        self._connections = connections
        self._names = (listener.getsockname()[0], *names)
        self._stopping = Interrupt()
        self._closed = asyncio.Event()
        self._clients: set[asyncio.Task[None]] = set()

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            with self._socket:
                await self._stopping.run_until_set(self._accept(group))
            self._closed.set()

    async def stop_accepting(self) -> None:
        """Release the port. Connected clients stay for as long as they have access."""
        self._stopping.set()
        await self._closed.wait()

    async def wait_for_clients(self) -> None:
        """Wait until the remaining clients have received their last bytes."""
        if self._clients:
            await asyncio.wait(self._clients)

    async def _accept(self, group: asyncio.TaskGroup) -> None:
        while True:
            await Stream(self._socket).wait_readable()
            try:
                await self._serve_swarm(group)
            except RefusedError as error:
                _log_outage(error)
                await asyncio.sleep(RETRY_SECONDS)

    async def _serve_swarm(self, group: asyncio.TaskGroup) -> None:
        """Accept the current swarm's clients until this node leaves it.

        Their connections and the checks of their access run in ``group``, so that they continue if
        this call is cancelled. Raises RefusedError if the server cannot start.
        """
        info = await self._daemon.info()
        if not info.manager:
            self._turn_away_clients()
        require_manager(info)
        credentials = await self._credentials(info)

        def spawn(work: Coroutine[Any, Any, None]) -> None:
            task = group.create_task(work)
            self._clients.add(task)
            task.add_done_callback(self._clients.discard)

        listener = self._socket.dup()
        server = _Server(listener, credentials, self._connections, self._daemon.cluster, spawn)

        async def follow_swarm() -> None:
            await race(self._keep_current(server), wait_for_leave(self._daemon, info.node_id))
            await server.end_access()
            for client in self._clients:
                client.cancel()

        with listener:
            await race(server.run(), asyncio.wait({group.create_task(follow_swarm())}))

    def _turn_away_clients(self) -> None:
        """Close the waiting connections, because only a manager has a certificate to show."""
        with contextlib.suppress(OSError):
            for _ in range(BACKLOG):
                client, _address = self._socket.accept()
                client.close()

    async def _keep_current(self, server: _Server) -> None:
        """Renew the server's certificate and its list of valid clients, until cancelled."""
        clock = asyncio.get_running_loop().time
        renew_at = clock() + RENEWAL_SECONDS
        trusted_until = clock() + TRUST_SECONDS
        while True:
            try:
                cluster = await self._daemon.cluster()
                if clock() > renew_at:
                    server.reload(await self._credentials(await self._daemon.info()))
                    renew_at = clock() + RENEWAL_SECONDS
                server.update(cluster)
                trusted_until = clock() + TRUST_SECONDS
            except RefusedError as error:
                _log_outage(error)
                if clock() > trusted_until:
                    server.update(objects_pb2.Cluster())
            await asyncio.sleep(CHECK_SECONDS)

    async def _credentials(self, info: local_pb2.InfoResponse) -> Credentials:
        """Get a certificate for the names of this host. Its key never leaves this process."""
        names = {"localhost", "127.0.0.1", "::1", *self._names}
        names |= {info.hostname, info.advertise_addr, info.data_path_addr} - {""}
        key, csr = new_key_and_csr()
        request = scheduler_pb2.IssueServerCertificateRequest(csr=csr, names=sorted(names))
        answer = await self._daemon.certificates.IssueServerCertificate(request)
        return Credentials(root_pem=answer.root, cert_pem=answer.certificate, key_pem=key)


def _log_outage(error: RefusedError) -> None:
    log.warning("remote.unavailable", reason=error.detail or str(error))


class _User(NamedTuple):
    """An authenticated client. ``label`` names it in the log."""

    identity: Identity
    label: str
    expires: datetime


class _Server(TlsListener):
    """A TLS listener that accepts only clients whose certificate grants Docker API access."""

    def __init__(
        self,
        listener: socket.socket,
        credentials: Credentials,
        connections: Connections,
        cluster: Callable[[], Awaitable[objects_pb2.Cluster]],
        spawn: Callable[[Coroutine[Any, Any, None]], None],
    ) -> None:
        super().__init__(
            directory=Path(),  # unused, because nothing is relayed to gRPC
            credentials=credentials,
            sockets=[listener],
            limits=_LIMITS,
        )
        self._roots = credentials.root_pem
        self.reload(credentials)
        self._connections = connections
        self._cluster = cluster
        self._spawn = spawn
        self._streams: dict[RelayConnection, Stream] = {}
        """The HTTP server's end of each client's connection."""
        self._cluster_id = ""
        self._names: dict[str, str] = {}
        """The user-assigned names of the valid client certificates, keyed by common name."""
        self._leaving: set[RelayConnection] = set()
        """The connections whose last request tells this node to leave the swarm."""
        self._has_left = False

    def reload(self, credentials: Credentials) -> None:
        super().reload(credentials)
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

    async def end_access(self) -> None:
        """End all access, and wait until a client that made this node leave has its response."""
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

    def _cut(self, client: RelayConnection) -> None:
        """Close a connection, without making it look as if the client had left."""
        self._streams[client].abandon()
        client.abort()

    async def _serve(self, sock: socket.socket, peer: Any) -> None:
        """Serve a client in a task that outlives the listener."""
        self._spawn(self._serve_detached(socket.socket(fileno=sock.detach()), peer))

    async def _serve_detached(self, sock: socket.socket, peer: Any) -> None:
        with sock:
            sock.setblocking(False)
            await super()._serve(sock, peer)

    async def _handshake(self, client: TlsConnection, sock: socket.socket, address: str) -> bool:
        client.half_open = True  # A request and a half-close may arrive with the handshake.
        return await super()._handshake(client, sock, address)

    async def _established(self, client: TlsConnection, address: str) -> None:
        der = client.session.getpeercert(binary_form=True)
        try:
            certificate = x509.load_der_x509_certificate(der or b"")
            identity = identity_of(certificate)
        except (CertificateError, ValueError) as error:
            self._reject(CloseReason.SUBJECT, address, error)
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
            user = _User(identity, f"{name} at {address}", certificate.not_valid_after_utc)
            self._members[client] = identity.node_id
            try:
                await self._serve_user(client, user)
            finally:
                del self._members[client]
                self._streams.pop(client, None)
                self._leaving.discard(client)

    async def _serve_user(self, client: TlsConnection, user: _User) -> None:
        """Relay the decrypted connection to the HTTP server."""
        relay_end, server_end = socket.socketpair()
        authorise = partial(self._authorise, client, user)
        self._streams[client] = self._connections.add(server_end, authorise)
        plain = RelayConnection()
        await plain.adopt(relay_end)
        await relay(client, plain, first_byte=self.limits.first_byte, is_patient=True)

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
        elif head.method not in {"GET", "HEAD"}:
            log.info("remote.request", client=user.label, request=f"{head.method} {head.path}")
            if head.path.endswith("/swarm/leave"):
                exchange.keep_alive = False
                self._leaving.add(client)


async def _refuse(client: TlsConnection, reason: str) -> None:
    client.write(format_refusal(RefusedError(403, reason)))
    client.close()
    await asyncio.wait({client.closed}, timeout=CLOSE_TIMEOUT)
