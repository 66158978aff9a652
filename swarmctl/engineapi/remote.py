"""Serves Docker's API to remote clients over TLS, if the daemon is configured to do so.

This module provides :mod:`swarmctl.engineapi.remote_listener` with its credentials, and with the
swarm's list of valid client certificates. Once the process has retired, it also passes on the
settings of each later daemon (:mod:`swarm.docker.tls_port`).
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Collection, Coroutine, Sequence
from pathlib import Path
from typing import Any, Final

import structlog

from swarm.api.docker.swarmkit import objects_pb2
from swarm.api.overswarm.v1 import local_pb2, scheduler_pb2
from swarm.docker import tls_port
from swarm.docker.tls_files import TlsFiles, authorities
from swarm.errors import HostError
from swarm.identity.authority import new_key_and_csr
from swarm.identity.certs import Credentials
from swarm.net.sockets import BACKLOG
from swarmctl.engineapi.errors import RefusedError, require_manager
from swarmctl.engineapi.remote_listener import RemoteListener
from swarmctl.engineapi.transport.connection import Connections
from swarmctl.engineapi.transport.streams import Interrupt, Stream, race
from swarmctl.engineapi.upstream.daemon import Daemon
from swarmctl.engineapi.upstream.membership import wait_for_leave

CHECK_SECONDS: Final = 5.0
"""Interval between revocation checks. A revoked certificate stays usable until the next one."""

TRUST_SECONDS: Final = 30.0
"""How long to trust the cached list of valid certificates while the managers are unavailable."""

RENEWAL_SECONDS: Final = 300.0
"""Interval between renewals of the server certificate. A new root CA causes one at once."""

RETRY_SECONDS: Final = 2.0
"""Pause after the server could not start, as on a worker or a locked manager."""

SWARM_SECONDS: Final = 5.0
"""How long the first clients wait for the swarm's root CA if the operator has a CA too."""

ANNOUNCEMENT_POLL_SECONDS: Final = 0.5
"""Interval at which a retired process looks for the settings of a later daemon."""

FILES_SECONDS: Final = 5.0
"""How long a retired process waits for a later daemon's TLS files before it cuts its clients."""

log = structlog.get_logger(component="engineapi")


class RemoteAccess:
    """Serves remote clients until cancelled. Without ``tls_files``, only a manager does so.

    It makes no calls to the daemon until the first client connects.

    Args:
        listener: a TCP socket.
        daemon: the source of the list of valid certificates.
        connections: serves the decrypted connections.
        names: additional names and addresses at which clients reach this host.
        tls_files: the operator's own CA, certificate and key, if any.
        run_dir: the directory in which later daemons announce their settings.
    """

    def __init__(
        self,
        listener: socket.socket,
        daemon: Daemon,
        connections: Connections,
        names: Collection[str],
        tls_files: Sequence[Path] = (),
        run_dir: Path | None = None,
    ) -> None:
        self._socket = listener
        self._daemon = daemon
        self._connections = connections
        self._names = (listener.getsockname()[0], *names)
        self._files = TlsFiles(*tls_files) if tls_files else None
        self._run_dir = run_dir
        self._announcement = run_dir and tls_port.announcement_id(run_dir)
        self._server: RemoteListener | None = None
        self._stopping = Interrupt()
        self._closed = asyncio.Event()
        self._clients: set[asyncio.Task[None]] = set()

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            with self._socket:
                await self._stopping.run_until_set(self._accept(group))
            self._closed.set()
            if self._server is not None and self._run_dir is not None:
                await self._follow_daemons(self._server, self._run_dir)

    async def stop_accepting(self) -> None:
        """Release the port. Connected clients stay for as long as they have access."""
        self._stopping.set()
        await self._closed.wait()

    async def wait_for_clients(self) -> None:
        """Wait until the remaining clients have received their last bytes."""
        if self._clients:
            await asyncio.wait(self._clients)

    async def _follow_daemons(self, server: RemoteListener, run_dir: Path) -> None:
        """Cut off the clients that each later daemon would not admit, until cancelled."""
        while True:
            announcement = tls_port.announcement_id(run_dir)
            if announcement != self._announcement:
                self._announcement = announcement
                port = tls_port.read_announcement(run_dir)
                try:
                    server.keep_admitted(port, await _load_authorities(port.files))
                except (HostError, TimeoutError):  # That daemon turns all clients away.
                    server.keep_admitted(tls_port.TlsPort(), ())
            await asyncio.sleep(ANNOUNCEMENT_POLL_SECONDS)

    async def _accept(self, group: asyncio.TaskGroup) -> None:
        while True:
            await Stream(self._socket).wait_readable()
            try:
                if self._files is None:
                    await self._serve_swarm(group)
                else:
                    await self._serve_host(group, await asyncio.to_thread(self._files.load))
            except RefusedError as error:
                _log_outage(error)
                await asyncio.sleep(RETRY_SECONDS)
            except HostError as error:
                log.warning("remote.unavailable", reason=str(error))
                self._turn_away_clients()
                await asyncio.sleep(RETRY_SECONDS)

    async def _serve_host(self, group: asyncio.TaskGroup, operator: Credentials) -> None:
        """Accept the operator's clients in any state of this node, and a swarm's on its manager."""
        has_asked = asyncio.Event()

        async def follow_swarms(server: RemoteListener) -> None:
            while True:
                try:
                    info = await self._daemon.info()
                    if info.manager:
                        server.begin_access(await self._credentials(info))
                        has_asked.set()
                        await self._follow(server, info.node_id)
                except RefusedError as error:
                    _log_outage(error)
                has_asked.set()
                await asyncio.sleep(RETRY_SECONDS)

        with contextlib.closing(self._listen(group, operator, operator)) as server:
            group.create_task(follow_swarms(server))
            await race(has_asked.wait(), asyncio.sleep(SWARM_SECONDS))
            await server.run()

    async def _serve_swarm(self, group: asyncio.TaskGroup) -> None:
        """Accept the current swarm's clients until this node leaves it.

        Their connections and the checks of their access run in ``group``, so that they continue if
        this call is cancelled. Raises RefusedError if the server cannot start.
        """
        info = await self._daemon.info()
        if not info.manager:
            self._turn_away_clients()
        require_manager(info)
        server = self._listen(group, await self._credentials(info))

        async def follow_swarm() -> None:
            await self._follow(server, info.node_id)
            for client in self._clients:
                client.cancel()

        with contextlib.closing(server):
            await race(server.run(), asyncio.wait({group.create_task(follow_swarm())}))

    def _listen(
        self,
        group: asyncio.TaskGroup,
        credentials: Credentials,
        operator: Credentials | None = None,
    ) -> RemoteListener:
        def spawn(work: Coroutine[Any, Any, None]) -> None:
            task = group.create_task(work)
            self._clients.add(task)
            task.add_done_callback(self._clients.discard)

        self._server = RemoteListener(
            self._socket.dup(),
            credentials,
            self._connections,
            self._daemon.cluster,
            spawn,
            operator=operator,
        )
        return self._server

    async def _follow(self, server: RemoteListener, node_id: str) -> None:
        """Keep the access of a swarm's clients current, and end it when this node leaves."""
        await race(self._keep_current(server), wait_for_leave(self._daemon, node_id))
        await server.end_access()

    def _turn_away_clients(self) -> None:
        """Close the waiting connections, because there is no certificate to show."""
        with contextlib.suppress(OSError):
            for _ in range(BACKLOG):
                client, _address = self._socket.accept()
                client.close()

    async def _keep_current(self, server: RemoteListener) -> None:
        """Renew the server's certificate and its list of valid clients, until cancelled."""
        clock = asyncio.get_running_loop().time
        renew_at = clock() + RENEWAL_SECONDS
        trusted_until = clock() + TRUST_SECONDS
        root: bytes | None = None
        while True:
            try:
                cluster = await self._daemon.cluster()
                if clock() > renew_at or root not in {None, cluster.root_ca.ca_cert}:
                    server.reload(await self._credentials(await self._daemon.info()))
                    renew_at = clock() + RENEWAL_SECONDS
                root = cluster.root_ca.ca_cert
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


async def _load_authorities(files: TlsFiles | None) -> set[bytes]:
    if files is None:
        return set()
    async with asyncio.timeout(FILES_SECONDS):
        return authorities(await asyncio.to_thread(files.load))


def _log_outage(error: RefusedError) -> None:
    log.warning("remote.unavailable", reason=error.detail or str(error))
