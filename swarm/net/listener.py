"""The server side of port 2377, which terminates TLS and relays connections to gRPC servers.

gRPC's own TLS cannot accept clients with and without a certificate on one port, and it insists on
ALPN, which Docker engines stop offering after they renew their certificate.

There are three gRPC servers (:class:`Server`), so that neither unauthenticated clients nor nodes
can starve the others. Each listens on a unix socket in a private directory. The listener connects
to it from an abstract address that names the client; RPC handlers find the name in
``context.peer()``, and :func:`peer_of` reads it.

Anyone can connect to this port, so :class:`ListenerLimits` bounds the resources used. The manager
runs the listener in a process of its own (:mod:`manager.process.front`), because handshakes would
delay Raft.
"""

from __future__ import annotations

import asyncio
import base64
import functools
import ipaddress
import re
import resource
import secrets
import socket
import ssl
from collections import Counter
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Any, Final, Protocol

import structlog
from cryptography import x509

from swarm.contract import MANAGER_PORT
from swarm.errors import HostError, UnavailableError
from swarm.identity.authority import NODE_BACKDATE
from swarm.identity.certs import (
    CertificateError,
    Credentials,
    Identity,
    PeerIdentity,
    Role,
    identity_of,
)
from swarm.linux import capacity
from swarm.net.limiter import ConnectionLimiter, ConnectionLimits
from swarm.net.pacer import Pacer
from swarm.net.relay import RelayConnection, TlsConnection, relay
from swarm.net.sockets import (
    NODE_TIMERS,
    TcpTimers,
    check_unix_path,
    connect_unix,
    has_hung_up,
    join_address,
    listen_tcp,
    serve,
    split_target,
)
from swarm.net.tls import RAFT_PROTOCOL, TlsFault, classify, server_context
from swarm.timing import MANAGER_ACK_TIMEOUT
from swarm.util.files import private_directory

LOG_INTERVAL: Final = 10.0
"""Minimum seconds between warnings about connections rejected for the same reason.

Rejections in between are only counted.
"""

LEAST_MEMBERS: Final = 512
"""Number of authenticated connections that a manager allows even on the smallest machine."""

_HANDSHAKES: Final = ConnectionLimits(total=512, address=32, subnet=256)
_UNAUTHENTICATED: Final = ConnectionLimits(total=512, address=16, subnet=128)

log = structlog.get_logger(__name__)


class Server(StrEnum):
    """The internal servers of a manager, one for each class of client."""

    PUBLIC = "public"
    """The server for unauthenticated clients: those without a certificate, and removed nodes."""
    MEMBERS = "members"
    MANAGERS = "managers"
    RAFT = "raft"
    """The server for managers that negotiate the Raft protocol instead of gRPC."""


class CloseReason(StrEnum):
    """Why the listener closed a connection, apart from a failed handshake (:class:`TlsFault`)."""

    FULL = "full"
    EVICTED = "evicted"
    SUBJECT = "certificate_subject"
    TIMEOUT = "silent"
    UPSTREAM = "upstream"


def most_members() -> int:
    """Return the maximum number of authenticated connections that this machine can serve.

    Each connection needs four file descriptors and up to 512 KiB of buffers. Buffers may use half
    of the machine's memory.
    """
    memory = capacity.memory_bytes()
    files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return max(LEAST_MEMBERS, min(memory >> 20, files // 4))


@dataclass(frozen=True, slots=True, kw_only=True)
class ListenerLimits:
    """Timeouts and connection limits that protect a manager's TLS port from overload."""

    handshake: float = 10.0
    """Timeout for a TLS handshake, in seconds."""
    first_byte: float = 15.0
    """Seconds after the handshake within which the client must send something."""
    unauthenticated_lifetime: float = 60.0
    """Maximum lifetime of an unauthenticated connection, in seconds.

    Joining a cluster takes less than one second.
    """
    handshakes: ConnectionLimits = _HANDSHAKES
    """Limits on concurrent TLS handshakes."""
    unauthenticated: ConnectionLimits = _UNAUTHENTICATED
    """Limits on established connections from unauthenticated clients."""
    delay: float = 0.3
    """Queueing delay of TLS handshakes above which the listener stops accepting, in seconds.

    New connections then wait in the backlog, so that an overloaded manager can finish the
    handshakes in progress.
    """
    patience: float = 1.0
    """Seconds for which a new handshake is protected from eviction when all slots are taken.

    Further connections wait in the backlog. Otherwise, thousands of nodes that reconnect at once
    would keep evicting each other.
    """
    members: int = field(default_factory=most_members)
    """Maximum total number of authenticated connections."""
    member: int = 32
    """Maximum number of connections from one authenticated node or client."""
    timers: TcpTimers = NODE_TIMERS


class Listener(Protocol):
    """The manager's interface to a :class:`TlsListener`, which may run in another process."""

    on_busy: Callable[[], None]

    def bind(self) -> None: ...
    def reload(self, credentials: Credentials) -> None: ...
    def refuse(self, members: Iterable[str]) -> None: ...
    def disconnect(self, members: Sequence[str]) -> None: ...
    async def run(self) -> None: ...


class ListenerFactory(Protocol):
    """Creates a listener; see :class:`TlsListener` for the arguments."""

    def __call__(
        self, *, directory: Path, credentials: Credentials, listen: Sequence[tuple[str, int]]
    ) -> Listener: ...


class TlsListener:
    """Accepts TLS connections and relays them to a manager's gRPC servers.

    Call :meth:`bind`, then start :meth:`run` as a task. Cancel the task to stop.

    Args:
        directory: the directory with the gRPC servers' sockets. See :func:`server_socket`.
        credentials: certificate, key and roots.
        listen: (address, port) pairs; an empty address stands for 0.0.0.0 and [::].
        sockets: the bound sockets, if another process has bound them.
        limits: the timeouts and connection limits, or None for the defaults.

    Attributes:
        on_busy: called repeatedly while connections are queued because there are too many
            handshakes.

    Raises:
        HostError: the credentials cannot be loaded.
    """

    def __init__(
        self,
        *,
        directory: Path,
        credentials: Credentials,
        listen: Sequence[tuple[str, int]] = (("", MANAGER_PORT),),
        sockets: Iterable[socket.socket] = (),
        limits: ListenerLimits | None = None,
    ) -> None:
        self.limits = limits or ListenerLimits()
        self.on_busy: Callable[[], None] = lambda: None
        self._directory = directory
        self._listen = tuple(listen)
        self._context = server_context(credentials)
        self._sockets = list(sockets)
        self._refused: set[str] = set()
        self._pacer = Pacer()
        self._handshakes: ConnectionLimiter[asyncio.Task[None]] = ConnectionLimiter(
            self.limits.handshakes
        )
        self._unauthenticated: ConnectionLimiter[RelayConnection] = ConnectionLimiter(
            self.limits.unauthenticated
        )
        self._members: dict[RelayConnection, str] = {}
        self._per_member: Counter[str] = Counter()
        self._rejected: Counter[str] = Counter()
        self._logged: dict[str, float] = {}

    @property
    def addresses(self) -> tuple[tuple[str, int], ...]:
        """The bound (address, port) pairs, after :meth:`bind`."""
        return tuple(sock.getsockname()[:2] for sock in self._sockets)

    @property
    def rejected(self) -> Mapping[str, int]:
        """Number of rejected connections by :class:`CloseReason` or :class:`TlsFault`."""
        return self._rejected

    @property
    def connections(self) -> int:
        """Number of established connections."""
        return len(self._members) + len(self._unauthenticated)

    def bind(self) -> None:
        """Bind every address; connections wait in the backlog until :meth:`run`.

        Raises:
            HostError: an address is in use.
        """
        if not self._sockets:
            self._sockets = bind(self._listen)

    def close(self) -> None:
        """Close the listening sockets. :meth:`run` also does this when it exits."""
        for sock in self._sockets:
            sock.close()
        self._sockets = []

    def reload(self, credentials: Credentials) -> None:
        """Use new credentials for new connections.

        Raises:
            HostError: they cannot be loaded; the old ones stay in use.
        """
        self._context = server_context(credentials)

    def refuse(self, members: Iterable[str]) -> None:
        """Disconnect removed nodes or revoked clients, and treat them as unauthenticated.

        ``members`` lists the common names of their certificates.
        """
        self._refused.update(members)
        self.disconnect(self._refused)

    def disconnect(self, members: Container[str]) -> None:
        """Close the connections of the given nodes or clients, whose rights may have changed."""
        for connection, name in tuple(self._members.items()):
            if name in members:
                connection.abort()

    async def run(self) -> None:
        """Serve until cancelled, then close all connections and release the addresses.

        Raises:
            HostError: as :meth:`bind`.
        """
        self.bind()
        loop = asyncio.get_running_loop()
        log.info("listener.started", addresses=[join_address(*pair) for pair in self.addresses])
        try:
            async with asyncio.TaskGroup() as group:
                full = functools.partial(self._reject, CloseReason.FULL, "")

                def is_ready() -> bool:
                    free = self._handshakes.is_free(loop.time(), self.limits.patience)
                    if free and self._pacer.delay < self.limits.delay:
                        return True
                    self.on_busy()
                    return False

                for sock in self._sockets:
                    group.create_task(serve(sock, self._serve, full, is_ready))
        finally:
            self.close()
            log.info("listener.stopped")

    async def _serve(self, sock: socket.socket, peer: Any) -> None:
        if has_hung_up(sock):  # The client gave up while waiting in the backlog.
            return
        address = join_address(peer[0], peer[1])
        client = TlsConnection(
            self._context, server_side=True, pacer=self._pacer, timers=self.limits.timers
        )
        try:
            if await self._handshake(client, sock, address):
                await self._established(client, address)
        except Exception:  # a bug in one connection must not end the others
            log.exception("listener.connection.failed", peer=address)
        finally:
            client.abort()

    async def _handshake(self, client: TlsConnection, sock: socket.socket, address: str) -> bool:
        task = asyncio.current_task()
        assert task is not None  # noqa: S101  # a coroutine runs in a task
        now = asyncio.get_running_loop().time()
        host, _ = split_target(address)
        evicted = self._handshakes.enter(task, host, now)
        if evicted is not None:
            evicted.cancel()
            self._reject(CloseReason.EVICTED, address)
        try:
            await client.adopt(sock)
            await client.handshake(self.limits.handshake)
        except (OSError, ValueError) as error:
            self._reject(classify(error), address, error)
            if isinstance(error, ssl.SSLError):
                await self._turn_away(client, error)
            return False
        finally:
            self._handshakes.leave(task)
        return True

    async def _turn_away(self, client: TlsConnection, _error: ssl.SSLError, /) -> None:
        await client.abort_after_alert()

    async def _established(self, client: TlsConnection, address: str) -> None:
        try:
            peer = _peer(client, address)
            name = socket_name(peer)
        except (CertificateError, ValueError) as error:
            self._reject(CloseReason.SUBJECT, address, error)
            return
        if peer.identity is None or peer.identity.node_id in self._refused:
            await self._serve_unauthenticated(client, name, peer)
            return
        member = peer.identity.node_id
        connections = self._per_member[member]
        if len(self._members) >= self.limits.members or connections >= self.limits.member:
            self._reject(CloseReason.FULL, address)
            return
        server = Server.MEMBERS
        if peer.identity.role is Role.MANAGER:
            is_raft = client.session.selected_alpn_protocol() == RAFT_PROTOCOL
            server = Server.RAFT if is_raft else Server.MANAGERS
            client.set_ack_timeout(MANAGER_ACK_TIMEOUT)
        self._members[client] = member
        self._per_member[member] += 1
        try:
            await self._relay(client, name, peer, server)
        finally:
            del self._members[client]
            self._per_member[member] -= 1
            if not self._per_member[member]:
                del self._per_member[member]

    async def _serve_unauthenticated(
        self, client: TlsConnection, name: str, peer: PeerIdentity
    ) -> None:
        host, _ = split_target(peer.address)
        evicted = self._unauthenticated.enter(client, host)
        if evicted is not None:
            evicted.abort()
            self._reject(CloseReason.EVICTED, peer.address)
        client.on_data = functools.partial(self._unauthenticated.touch, client)
        try:
            await self._relay(
                client, name, peer, Server.PUBLIC, lifetime=self.limits.unauthenticated_lifetime
            )
        finally:
            self._unauthenticated.leave(client)

    async def _relay(
        self,
        client: TlsConnection,
        name: str,
        peer: PeerIdentity,
        server: Server,
        *,
        lifetime: float | None = None,
    ) -> None:
        upstream = RelayConnection()
        try:
            path = server_socket(self._directory, server)
            await upstream.adopt(await connect_unix(path, name=name))
        except OSError as error:
            if server is Server.RAFT:  # This is normal while this manager joins.
                log.debug("listener.raft.unavailable", peer=peer.address, detail=str(error))
            else:
                self._reject(CloseReason.UPSTREAM, peer.address, error)
            return
        if await relay(client, upstream, first_byte=self.limits.first_byte, lifetime=lifetime):
            self._reject(CloseReason.TIMEOUT, peer.address)
        log.debug(
            "listener.connection.closed",
            peer=peer.address,
            node=peer.identity.node_id if peer.identity else None,
            received=client.received,
            sent=upstream.received,
        )

    def _reject(
        self, reason: TlsFault | CloseReason, address: str, error: Exception | None = None
    ) -> None:
        self._rejected[reason] += 1
        now = asyncio.get_running_loop().time()
        if now - self._logged.get(reason, -LOG_INTERVAL) < LOG_INTERVAL:
            return
        self._logged[reason] = now
        log.warning(
            "listener.connection.rejected",
            reason=reason.value,
            peer=address,
            detail=str(error) if error else None,
            count=self._rejected[reason],
        )


def bind(addresses: Iterable[tuple[str, int]]) -> list[socket.socket]:
    """Listen on every (address, port) pair. If one fails, close the rest and raise HostError."""
    bound: list[socket.socket] = []
    try:
        for host, port in addresses:
            bound += listen_tcp(host, port)
    except HostError:
        for sock in bound:
            sock.close()
        raise
    return bound


def server_socket(directory: Path, server: Server) -> Path:
    """Return the path of a gRPC server's socket, in a directory that only this user can open.

    Raises:
        HostError: the path is too long, or the directory cannot be created.
    """
    path = check_unix_path(directory / f"{server}.sock")
    private_directory(directory)
    return path


def _peer(client: TlsConnection, address: str) -> PeerIdentity:
    """Return a client's address and, if it sent a certificate, its verified identity."""
    der = client.session.getpeercert(binary_form=True)
    if der is None:
        return PeerIdentity(address=address)
    cert = x509.load_der_x509_certificate(der)
    issued = cert.not_valid_before_utc + NODE_BACKDATE
    return PeerIdentity(address=address, identity=identity_of(cert), issued=int(issued.timestamp()))


# Names of clients

_PREFIX: Final = "swarm"
_ROLES: Final = {
    "w": Role.WORKER,
    "m": Role.MANAGER,
    "s": Role.SCHEDULER,
    "d": Role.DEPLOYER,
    "r": Role.READER,
    "a": Role.ADMINISTRATOR,
    "p": Role.API,
}
_LETTERS: Final = {role: letter for letter, role in _ROLES.items()}
_ID: Final = re.compile(r"[0-9a-z]{1,25}")


def socket_name(peer: PeerIdentity) -> str:
    """Encode a client's address and identity as an abstract unix socket address.

    The result is unique and has at most 107 characters.

    Raises:
        ValueError: the certificate's node ID or cluster ID is malformed.
    """
    host, port = split_target(peer.address)
    packed = port.to_bytes(2) + ipaddress.ip_address(host.partition("%")[0]).packed
    name = f"{_PREFIX}.{secrets.token_hex(4)}.{base64.urlsafe_b64encode(packed).decode()}"
    identity = peer.identity
    if identity is None:
        return name
    if not _ID.fullmatch(identity.node_id) or not _ID.fullmatch(identity.cluster_id):
        raise ValueError("the certificate does not name a node and a cluster")
    ids = f"{identity.node_id}.{identity.cluster_id}"
    return f"{name}.{_LETTERS[identity.role]}.{ids}.{peer.issued}"


@functools.lru_cache(maxsize=8192)  # all calls on a connection have the same name
def peer_of(grpc_peer: str) -> PeerIdentity:
    """Decode a client's address and identity from the ``context.peer()`` of an RPC.

    Raises:
        UnavailableError: its connection did not come through the listener.
    """
    try:
        prefix, _, packed, *identity = grpc_peer.removeprefix("unix-abstract:").split(".")
        if prefix != _PREFIX:
            raise ValueError(prefix)  # noqa: TRY301
        packed_address = base64.b64decode(packed, altchars=b"-_", validate=True)
        port = int.from_bytes(packed_address[:2])
        host = ipaddress.ip_address(packed_address[2:])
        address = join_address(str(host), port)
        if not identity:
            return PeerIdentity(address=address)
        role, node_id, cluster_id, issued = identity
        named = Identity(node_id=node_id, cluster_id=cluster_id, role=_ROLES[role])
        return PeerIdentity(address=address, identity=named, issued=int(issued))
    except (ValueError, KeyError) as error:
        raise UnavailableError("the call did not come through port 2377") from error
