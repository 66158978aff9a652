"""Listens on ``docker.sock`` and runs the API process (:mod:`swarmctl.engineapi`) on demand.

The process starts when the first client connects, and ends after a while without clients, so that
hosts where nobody uses ``docker`` do not pay for it. Clients wait in the socket's queue while it
starts. The socket itself outlives the daemon (:mod:`agent.keeper`), because a container that mounts
it holds on to its inode.
"""

from __future__ import annotations

import asyncio
import contextlib
import grp
import os
import shutil
import socket
import struct
import sys
import time
from collections.abc import Sequence
from functools import partial
from typing import Final

import structlog

from agent.config import Options
from agent.engines.detect import SOCKETS
from agent.keeper.keeper import SocketKeeper
from agent.keeper.protocol import API, Held
from agent.lifecycle import processes
from agent.lifecycle.api_process import ApiProcess
from agent.lifecycle.side_jobs import SIDE_JOBS
from swarm.contract import DAEMON_SOCKET, DOCKER_SOCKET, EXEC_STREAMS_DIRECTORY
from swarm.docker.tls_port import TlsPort, announce
from swarm.errors import HostError
from swarm.net.sockets import join_address, listen_dual_stack, listen_tcp, listen_unix, split_target
from swarm.util.backoff import Backoff

GROUP: Final = "docker"
"""The group that owns the Docker API socket.

Its members can become root, because an engine lets them mount any directory.
"""

_ACL: Final = "system.posix_acl_access"

RESTART_PAUSE: Final = 0.5
MAX_RESTART_PAUSE: Final = 30.0

REMOTE_BACKLOG: Final = 4096
"""Number of connections that can wait at the TLS port, as at dockerd's on a default kernel."""

CUT_EXEC_SECONDS: Final = 3.0
"""Pause after an uninstallation has cut an exec, before the engine gets its socket's path back.

The client's request for the exit code fails meanwhile. The engine's answer would look like success.
"""

log = structlog.get_logger(component="api")


class DockerSocket:
    """Serves ``docker.sock`` in the run directory: call ``open()``, ``run()`` and ``close()``.

    The group of the daemon's own socket may use it, too, so that the ``swarm`` command can use
    both.
    """

    def __init__(self, options: Options, keeper: SocketKeeper) -> None:
        self._keeper = keeper
        self._path = options.run_dir / DOCKER_SOCKET
        self._group = options.socket_group
        self._remote = split_target(options.api_addr) if options.api_addr else None
        self._listener: socket.socket | None = None
        self._process = ApiProcess(options.run_dir)
        engines = SOCKETS if options.engine is None else (options.engine,)
        self._command = [sys.executable, "-P", "-m", "swarmctl.engineapi"]
        self._command += ["--daemon", str(options.run_dir / DAEMON_SOCKET)]
        for path in engines:
            self._command += ["--engine", str(path)]
        if options.api_name and not options.api_addr:
            log.warning("api.name.ignored", reason="api-name has no effect without api-addr")
        self._tls = options.api_tls
        if self._tls and not options.api_addr:
            log.warning("api.tls.ignored", reason="api-tlscert has no effect without api-addr")
        elif self._tls and options.api_name:
            log.warning("api.name.ignored", reason="api-name has no effect with api-tlscert")
        for name in options.api_name:
            self._command += ["--name", name]
        self._command += ["--log-level", options.log_level]

    def open(self) -> bool:
        """Start listening, reusing the previous daemon's socket if possible.

        Clients are queued until :meth:`run` is called.

        Returns whether it worked. A failure is only logged, because the daemon works without this
        socket.
        """
        inherited = self._keeper.inherited[API].pop(API, None)
        try:
            self._listener = listener = inherited.sockets[0] if inherited else self._listen()
        except HostError as error:
            log.warning("engineapi.unavailable", reason=str(error))
            return False
        self._grant_group_access()
        self._keeper.hold(API, [Held(API, API, str(self._path), (self._command,), (listener,))])
        return True

    def close(self, *, keep: bool) -> None:
        """Stop listening. With ``keep``, the socket and its connections stay for the next daemon.

        Otherwise, this call blocks until all API processes have ended.
        """
        if self._listener is not None:
            self._listener.close()
            if not keep:
                self._path.unlink(missing_ok=True)
                self._end_connections()

    def _end_connections(self) -> None:
        self._process.kill_all()
        execs = self._path.with_name(EXEC_STREAMS_DIRECTORY)
        if any(execs.glob("*")):
            log.warning("engineapi.execs.cut")
            time.sleep(CUT_EXEC_SECONDS)
        shutil.rmtree(execs, ignore_errors=True)

    async def run_detached(self) -> None:
        """Until cancelled, serve local clients from a process that outlives this daemon."""
        remote = await self._open_port()
        if remote is not None:
            remote.close()  # It stays closed for now, but its settings already apply.
        while True:
            if self._listener is not None:
                listener = self._listener.fileno()
                with contextlib.suppress(HostError):  # run() reports a lasting error
                    await self._process.run_detached(self._command, listener)
            await asyncio.sleep(RESTART_PAUSE)

    async def run(self) -> None:
        """Run the API process whenever clients connect. Cancellation retires the process."""
        await self._process.retire()
        remote = await self._open_port()
        if self._listener is None:
            return
        local = self._listener.fileno()
        command = [*self._command, "--listen-fd", str(local)]
        if self._remote is None:
            await self._serve(command, [local])
            return
        bind = partial(self._listen_remotely, *self._remote)
        with contextlib.ExitStack() as stack:
            if remote is None:
                async with asyncio.TaskGroup() as group:
                    only_local = group.create_task(self._serve(command, [local]))
                    remote = await SIDE_JOBS.listen("api-addr", bind)
                    stack.enter_context(remote)
                    only_local.cancel()  # Its clients move to the process that has both sockets.
                log.info("engineapi.remote.available", address=join_address(*self._remote))
            else:
                stack.enter_context(remote)
            command += ["--tls-fd", str(remote.fileno())]
            if self._tls:
                command += ["--tls-files", *map(str, self._tls)]
            await self._serve(command, [local, remote.fileno()])

    async def _open_port(self) -> socket.socket | None:
        """Try to open the TLS port, and tell the retired processes whom this daemon admits."""
        remote = None
        if self._remote is not None and self._listener is not None:
            try:
                remote = await self._listen_remotely(*self._remote)
            except HostError as error:
                log.warning("engineapi.remote.unavailable", reason=str(error))
        port = TlsPort() if remote is None else TlsPort.of(remote, self._tls)
        try:
            announce(self._path.parent, port)
        except OSError as error:
            log.warning("engineapi.remote.unannounced", reason=str(error))
        return remote

    async def _serve(self, command: Sequence[str], descriptors: Sequence[int]) -> None:
        backoff = Backoff(RESTART_PAUSE, MAX_RESTART_PAUSE)
        while True:
            await processes.readable(*descriptors)
            try:
                code = await self._process.run(command, descriptors)
                if not code:
                    backoff.reset()
                    continue
                reason = f"exit code {code}"
            except HostError as error:
                reason = str(error)
            log.warning("engineapi.failed", reason=reason, retry_in=backoff.pause)
            await asyncio.sleep(backoff.failed())

    async def _listen_remotely(self, host: str, port: int) -> socket.socket:
        if self._tls:  # The port replaces dockerd's, so it must reach the same clients.
            listener = listen_dual_stack(host, port)
        else:
            (listener,) = listen_tcp(host, port)
        listener.listen(REMOTE_BACKLOG)
        return listener

    def _listen(self) -> socket.socket:
        with contextlib.suppress(OSError):
            self._path.rmdir()  # Docker creates a directory for a mount whose source is missing
        old_umask = os.umask(0o117)  # other users must not be able to connect at any moment
        try:
            return listen_unix(self._path)
        finally:
            os.umask(old_umask)

    def _grant_group_access(self) -> None:
        with contextlib.suppress(KeyError, PermissionError):
            os.chown(self._path, -1, grp.getgrnam(GROUP).gr_gid)
        with contextlib.suppress(OSError):  # An earlier daemon may have set another group.
            os.removexattr(self._path, _ACL)
        with contextlib.suppress(KeyError, OSError):  # no such group, or no ACL support
            os.setxattr(self._path, _ACL, _access_list(grp.getgrnam(self._group).gr_gid))


def _access_list(group: int) -> bytes:
    """Encode a POSIX ACL that lets the owner, the owning group and ``group`` read and write.

    Source: linux/posix_acl_xattr.h.
    """
    no_id = 0xFFFFFFFF
    read_write = 6
    entries = (
        (0x01, read_write, no_id),  # owner
        (0x04, read_write, no_id),  # owning group
        (0x08, read_write, group),
        (0x10, read_write, no_id),  # mask
        (0x20, 0, no_id),  # others
    )
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *entry) for entry in entries)
