"""The gRPC server of the local API, which listens on a Unix socket."""

from __future__ import annotations

import asyncio
import contextlib
import grp
import os
from pathlib import Path
from typing import Any, Final

import grpc.aio
import structlog

from agent.api.errors import ErrorInterceptor
from agent.api.proxy import ManagerProxy
from agent.api.service import LocalService
from swarm.api.overswarm.v1 import local_pb2_grpc
from swarm.contract import DAEMON_READ_SOCKET, SOCKET_GROUP
from swarm.errors import HostError
from swarm.net import grpc_options
from swarm.net.direct_reads import serve_reads
from swarm.net.sockets import check_unix_path

STOP_GRACE: Final = 0.5

log = structlog.get_logger(component="api")


class ApiServer:
    """Serves the local API, forwards manager RPCs, and answers the API process's direct reads.

    Args:
        path: socket path; its mode is 0660.
        service: answers the RPCs of the local API.
        proxy: forwards the others.
        group: a group that may use the socket in addition to root, if it exists on this host.
    """

    def __init__(
        self,
        path: Path,
        service: LocalService,
        proxy: ManagerProxy,
        *,
        group: str = SOCKET_GROUP,
    ) -> None:
        self.path = path
        self._service: Any = service
        self._proxy = proxy
        self._group = group
        self.ready = asyncio.Event()

    async def run(self) -> None:
        server = grpc.aio.server(
            interceptors=[ErrorInterceptor()],
            options=grpc_options.message_limits(),
        )
        local_pb2_grpc.add_LocalServicer_to_server(self._service, server)
        server.add_generic_rpc_handlers((self._proxy,))
        self._bind(server)
        await server.start()
        self.ready.set()
        log.info("api.serving", socket=str(self.path))
        try:
            await serve_reads(self.path.with_name(DAEMON_READ_SOCKET), self._service.read_directly)
        finally:
            await server.stop(STOP_GRACE)
            await self._proxy.close()
            self.path.unlink(missing_ok=True)

    def _bind(self, server: grpc.aio.Server) -> None:
        check_unix_path(self.path)
        try:
            self.path.parent.mkdir(parents=True, exist_ok=True)
            self.path.unlink(missing_ok=True)
        except OSError as error:
            raise HostError(f"cannot prepare {self.path}: {error.strerror}") from error
        old_umask = os.umask(0o117)  # other users must not be able to connect at any moment
        try:
            server.add_insecure_port(f"unix:{self.path}")
        except RuntimeError as error:
            raise HostError(f"cannot listen on {self.path}") from error
        finally:
            os.umask(old_umask)
        with contextlib.suppress(KeyError, PermissionError):
            os.chown(self.path, -1, grp.getgrnam(self._group).gr_gid)
