"""The client side of port 2377: TLS connections to managers for gRPC channels.

gRPC's own TLS rejects servers that do not select ALPN, which Docker engines stop doing after they
renew their certificate. It also says little about why a handshake failed, and cannot skip the
verification for the first contact with a cluster. So for each channel the dialer listens on a unix
socket in a private directory, and relays each connection that gRPC makes to it over TLS. gRPC only
sees a closed socket when TLS fails; :meth:`TlsDialer.last_error` has the reason.

Closing a channel does not make gRPC disconnect while one of its calls still exists, and the
traceback of an error keeps a call until the next full garbage collection. So the dialer ends the
connections of a closed channel itself.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import functools
import itertools
import logging
import socket
import ssl
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, TypeAlias

import grpc.aio
import structlog

from swarm.errors import ExhaustedError, PreconditionError, UnavailableError
from swarm.identity.certs import MANAGER_NAME, CertificateError, Credentials, Role
from swarm.net import grpc_options
from swarm.net.channel import ClosingChannel
from swarm.net.relay import RelayConnection, TlsConnection, relay
from swarm.net.sockets import (
    is_retransmitting,
    limit_segments,
    listen_unix,
    serve,
    set_ack_timeout,
    split_target,
)
from swarm.net.tls import (
    HandshakeTimeoutError,
    TlsFault,
    check_server,
    classify,
    client_context,
    explain,
    is_self_signed,
    unverified_context,
)
from swarm.timing import MANAGER_ACK_TIMEOUT
from swarm.util.files import private_directory

MAX_ROUTES: Final = 256
"""Maximum number of open channels. At the limit, the oldest unconnected one is evicted."""

MAX_CONNECTIONS: Final = 64
"""Maximum number of TLS connections to one manager. gRPC opens one per channel."""

CONNECT_TIMEOUTS: Final = (1.0, 1.0, 2.0)
"""Timeouts of successive TCP connection attempts to one address, in seconds.

A new attempt sends its SYN immediately, so it detects the end of a partition sooner than the
kernel's exponential backoff would. The sum is below the callers' 5-second timeout, so that they get
the real error.
"""

HANDSHAKE_TIMEOUT: Final = 10.0

IDLE_SECONDS: Final = 30
"""Idle timeout of a gRPC channel, in seconds.

The timeout also stops a closed channel, which keeps reconnecting to its removed socket for as long
as one of its calls exists.
"""

CHANNEL_OPTIONS: Final[dict[str, int | str]] = dict(
    (
        *grpc_options.OWN_CONNECTIONS,
        *grpc_options.reconnect(first=0.2, longest=4),
        *grpc_options.message_limits(grpc_options.UNLIMITED, grpc_options.UNLIMITED),
    )
)

_NO_ROOT: Final = "cannot verify a manager: no root CA is known yet"
_DIAL_ERRORS: Final = (OSError, ValueError, CertificateError)  # ValueError: IDNA rejects the name

log = structlog.get_logger(__name__)

ChannelOption: TypeAlias = tuple[str, int | str]


class DialError(UnavailableError):
    """A connection to a manager failed, or the manager closed it right after the handshake."""

    def __init__(self, fault: TlsFault, text: str) -> None:
        super().__init__(text)
        self.fault = fault

    @property
    def was_accepted(self) -> bool:
        """Whether the target accepted the TCP connection, so that its address is not the cause."""
        if self.fault is TlsFault.TIMEOUT:
            return isinstance(self.__cause__, HandshakeTimeoutError)
        return self.fault not in {TlsFault.REFUSED, TlsFault.UNREACHABLE, TlsFault.UNRESOLVED}


@dataclass(slots=True, kw_only=True, eq=False)
class _Route:
    """A local unix socket whose connections are relayed to one manager over TLS.

    The manager's certificate is not verified if ``server_name`` is None.
    """

    target: str
    server_name: str | None
    path: Path
    listener: socket.socket
    connections: set[RelayConnection] = field(default_factory=set)
    """The open connections from gRPC to the route's unix socket."""
    remotes: set[TlsConnection] = field(default_factory=set)
    """The established TLS connections to the manager."""
    shared: bool = False
    """Whether the route was created by :meth:`TlsDialer.route`, so that no channel owns it."""
    released: bool = False
    """Whether the gRPC channel that owns this route has been closed."""
    server: asyncio.Task[None] | None = None


class TlsDialer:
    """Opens gRPC channels to managers over TLS.

    Start :meth:`run` as a task. Channels that are opened earlier wait for it.

    Args:
        directory: the directory for unix sockets. No other dialer may use it.
        credentials: roots, and the node's certificate if it has one; None before the first root is
            known.
        redirects: where to connect instead of some targets, both as ``host:port``.
        logger: a standard logger that gets the connection errors, instead of structlog.

    Raises:
        HostError: the credentials cannot be loaded.
    """

    def __init__(
        self,
        *,
        directory: Path,
        credentials: Credentials | None = None,
        redirects: Mapping[str, str] | None = None,
        logger: logging.Logger | None = None,
    ) -> None:
        self.directory = directory
        self._logger = log
        if logger is not None:
            renderer = structlog.processors.LogfmtRenderer(key_order=["event"])
            self._logger = structlog.wrap_logger(
                logger, [structlog.processors.format_exc_info, renderer]
            )
        self._redirects = redirects or {}
        self._credentials = credentials
        self._context = None if credentials is None else client_context(credentials)
        self._routes: dict[Path, _Route] = {}
        self._errors: dict[str, DialError] = {}
        self._group: asyncio.TaskGroup | None = None
        self._stopped = False
        self._counter = itertools.count(1)

    def reload(self, credentials: Credentials) -> None:
        """Use new credentials for new connections.

        Open a new channel to present the new certificate.

        Raises:
            HostError: they cannot be loaded; the old ones stay in use.
        """
        self._context = client_context(credentials)
        self._credentials = credentials

    def last_error(self, target: str) -> DialError | None:
        """Return the last connection error for ``host:port``, or None after a later success."""
        return self._errors.get(target)

    def is_retransmitting(self, target: str) -> bool:
        """Return whether the host at ``host:port`` fails to acknowledge the data of a channel.

        A live host acknowledges it even if its manager is busy or hangs.
        """
        return any(
            is_retransmitting(remote.transport.get_extra_info("socket"))
            for route in self._routes.values()
            if route.target == target
            for remote in route.remotes
            if not remote.transport.is_closing()
        )

    def channel(
        self, target: str, *, server_name: str = MANAGER_NAME, options: Sequence[ChannelOption] = ()
    ) -> grpc.aio.Channel:
        """Open a gRPC channel to the manager at ``host:port``.

        The manager's certificate must contain ``server_name``.

        Raises:
            UnavailableError: :meth:`run` has ended.
            InvalidArgumentError: the target is not ``host:port``.
            PreconditionError: there are no roots to verify a manager with.
            ExhaustedError: too many channels are in use.
            HostError: the socket cannot be created.
        """
        return self._channel(self._open(target, server_name), server_name, options)

    def unverified_channel(self, target: str) -> grpc.aio.Channel:
        """Open a channel to any server, without verifying it or sending a certificate.

        Only for fetching the root CA, whose digest the caller must compare with the join token.
        Raises as :meth:`channel`.
        """
        return self._channel(self._open(target, None), target, ())

    def route(self, target: str, *, server_name: str | None = MANAGER_NAME) -> str:
        """Return a ``unix:`` gRPC target that is relayed to a manager, for a custom channel.

        Repeated calls return the same target. The exceptions are those of :meth:`channel`.
        """
        for route in self._routes.values():
            if route.shared and route.target == target and route.server_name == server_name:
                break
        else:
            route = self._open(target, server_name)
            route.shared = True
        return f"unix:{route.path}"

    def _channel(
        self, route: _Route, authority: str, options: Sequence[ChannelOption]
    ) -> grpc.aio.Channel:
        own = {"grpc.default_authority": authority, **dict(grpc_options.idle(IDLE_SECONDS))}
        merged = {**CHANNEL_OPTIONS, **own, **dict(options)}
        channel = grpc.aio.insecure_channel(f"unix:{route.path}", options=list(merged.items()))
        return ClosingChannel(channel, functools.partial(self._release, route))

    def _open(self, target: str, server_name: str | None) -> _Route:
        if self._stopped:
            raise UnavailableError(f"not connecting to {target}: this process is stopping")
        if server_name is not None and self._context is None:
            raise PreconditionError(_NO_ROOT)
        split_target(target)
        if not self._routes:
            self._remove_stale_sockets()
        self._make_room()
        path = private_directory(self.directory) / f"{next(self._counter)}.sock"
        route = self._routes[path] = _Route(
            target=target, server_name=server_name, path=path, listener=listen_unix(path)
        )
        if self._group is not None:
            self._start(self._group, route)
        return route

    def _release(self, route: _Route) -> None:
        """Drop the connections of a closed channel.

        A pending connection attempt continues, because its error explains the next failure.
        """
        route.released = True
        for local in tuple(route.connections):
            local.abort()
        if not route.connections:
            self._close(route)

    async def connect(self, target: str, protocol: str) -> TlsConnection:
        """Open a raw TLS connection to a manager, offering an ALPN protocol. This is thread-safe.

        Raises:
            DialError: the connection failed.
            PreconditionError: there are no roots to verify a manager with.
        """
        try:
            return await self._connect(target, MANAGER_NAME, protocol)
        except _DIAL_ERRORS as error:
            fault = classify(error)
            raise DialError(fault, explain(fault, target, MANAGER_NAME, error)) from error

    def forget(self, target: str) -> None:
        """Close all connections to a manager, and the local unix sockets that relay to it."""
        self._errors.pop(target, None)
        for route in tuple(self._routes.values()):
            if route.target == target:
                self._close(route)

    async def run(self) -> None:
        """Serve channels until cancelled, then close all connections and sockets."""
        if self._group is not None:
            raise PreconditionError("this dialer is already running")
        try:
            async with asyncio.TaskGroup() as group:
                self._group = group
                for route in self._routes.values():
                    self._start(group, route)
                await asyncio.get_running_loop().create_future()
        finally:
            self._group = None
            self._stopped = True
            self.close()

    def close(self) -> None:
        """Close all connections and sockets; :meth:`run` also does this when it ends."""
        for route in tuple(self._routes.values()):
            self._close(route)

    def _make_room(self) -> None:
        if len(self._routes) < MAX_ROUTES:
            return
        idle = [route for route in self._routes.values() if not route.connections]
        if not idle:
            raise ExhaustedError(f"this process already has {MAX_ROUTES} channels to managers")
        self._close(idle[0])

    def _start(self, group: asyncio.TaskGroup, route: _Route) -> None:
        handle = functools.partial(self._serve, route)
        failed = functools.partial(self._failed, route)
        serving = serve(route.listener, handle, failed)
        try:
            route.server = group.create_task(serving)
        except RuntimeError:  # run() is being cancelled; calls on this route fail as unavailable
            serving.close()
            route.listener.close()
            return
        route.server.add_done_callback(lambda _: route.listener.close())

    def _remove_stale_sockets(self) -> None:
        """Remove socket files left by a killed process, which would otherwise accumulate."""
        for path in self.directory.glob("*.sock"):
            if path.stem.isdecimal():
                with contextlib.suppress(OSError):
                    path.unlink()

    def _close(self, route: _Route) -> None:
        if self._routes.pop(route.path, None) is None:
            return
        if route.server is None:
            route.listener.close()
        else:
            route.server.cancel()
        with contextlib.suppress(OSError):
            route.path.unlink()

    def _may_connect(self, route: _Route) -> bool:
        if route.released:
            return False
        same_target = [other for other in self._routes.values() if other.target == route.target]
        return sum(len(other.connections) for other in same_target) < MAX_CONNECTIONS

    async def _serve(self, route: _Route, sock: socket.socket, _: object) -> None:
        """Relay one gRPC connection."""
        if not self._may_connect(route):
            return
        local = RelayConnection()
        route.connections.add(local)
        remote = None
        try:
            await local.adopt(sock)
            remote = await self._dial(route)
            if remote is None or route.released:
                return
            if self._is_manager():
                remote.set_ack_timeout(MANAGER_ACK_TIMEOUT)
            route.remotes.add(remote)
            remote.first_byte.add_done_callback(lambda _: self._errors.pop(route.target, None))
            remote.on_closed = functools.partial(self._check_rejected, route, remote, local)
            await relay(remote, local)
        except Exception as error:  # a bug in one connection must not end the others
            self._logger.exception("dialer.connection.failed", target=route.target)
            self._failed(route, error)
        finally:
            route.connections.remove(local)
            local.abort()
            if remote is not None:
                route.remotes.discard(remote)
                remote.abort()
            if route.released and not route.connections:
                self._close(route)

    def _is_manager(self) -> bool:
        try:
            identity = None if self._credentials is None else self._credentials.identity
        except CertificateError:  # The server's rejection of it is reported.
            return False
        return identity is not None and identity.role is Role.MANAGER

    def _check_rejected(self, route: _Route, remote: TlsConnection, local: RelayConnection) -> None:
        """Record a dial error if the server closed the connection without sending anything.

        In TLS 1.3 a server rejects a client certificate only after the client's handshake is done.
        This runs before gRPC notices the closed connection, so that its caller finds the reason.
        """
        if remote.received == 0 and not local.closed.done():
            self._failed(route, remote.error or ConnectionResetError(errno.ECONNRESET, "closed"))

    async def _dial(self, route: _Route) -> TlsConnection | None:
        """Connect to a manager; on failure record the error and return None."""
        try:
            return await self._connect(route.target, route.server_name)
        except _DIAL_ERRORS as error:
            self._failed(route, error)
            return None

    async def _connect(
        self, target: str, server_name: str | None, *protocols: str
    ) -> TlsConnection:
        credentials = self._credentials
        context = self._context
        target = self._redirects.get(target, target)
        if server_name is None:
            return await _connect_tls(target, None, unverified_context())
        if credentials is None or context is None:
            raise PreconditionError(_NO_ROOT)
        if protocols:
            context = client_context(credentials, *protocols)
        try:
            return await _connect_tls(target, server_name, context)
        except ssl.SSLCertVerificationError as error:
            if not is_self_signed(error):
                raise
        # During a root rotation OpenSSL mistakes the manager's intermediate certificate for a
        # self-signed one, so verify the chain ourselves.
        remote = await _connect_tls(
            target, server_name, unverified_context(credentials, *protocols)
        )
        try:
            check_server(remote.session, credentials, server_name, datetime.now(UTC))
        except BaseException:
            remote.abort()
            raise
        return remote

    def _failed(self, route: _Route, error: Exception) -> None:
        fault = classify(error)
        failure = DialError(fault, explain(fault, route.target, route.server_name, error))
        failure.__cause__ = error
        previous = self._errors.pop(route.target, None)
        self._errors[route.target] = failure
        while len(self._errors) > MAX_ROUTES:
            del self._errors[next(iter(self._errors))]
        if previous is None or previous.fault is not fault:
            self._logger.warning(
                "dialer.connection.refused", target=route.target, reason=fault.value
            )


async def _connect_tls(
    target: str, server_name: str | None, context: ssl.SSLContext
) -> TlsConnection:
    host, port = split_target(target)
    remote = TlsConnection(context, server_side=False, server_name=server_name or host)
    try:
        await remote.adopt(await _connect_tcp(host, port))
        try:
            await remote.handshake(HANDSHAKE_TIMEOUT)
        except TimeoutError as error:
            raise HandshakeTimeoutError from error
    except ssl.SSLError:
        await remote.abort_after_alert()
        raise
    except BaseException:
        remote.abort()
        raise
    return remote


async def _connect_tcp(host: str, port: int) -> socket.socket:
    """Connect to the first address of a host that answers.

    Raises:
        OSError: the error of the last address, or ``socket.gaierror`` if the name cannot be
            resolved.
    """
    loop = asyncio.get_running_loop()
    last: OSError = ConnectionRefusedError(errno.ECONNREFUSED, "no address")
    candidates = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    for family, kind, protocol, _, address in candidates:
        for seconds in CONNECT_TIMEOUTS:
            sock = socket.socket(family, kind | socket.SOCK_NONBLOCK, protocol)
            try:
                limit_segments(sock)
                set_ack_timeout(sock, seconds)
                await loop.sock_connect(sock, address)
            except OSError as error:
                sock.close()
                last = error
                if not isinstance(error, TimeoutError):
                    break
            except BaseException:
                sock.close()
                raise
            else:
                return sock
    raise last
