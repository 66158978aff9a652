"""The Unix sockets on which a manager serves its clients."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import grpc.aio

from swarm.contract import MANAGER_READ_SOCKET, MANAGER_SOCKET
from swarm.identity.certs import PeerIdentity
from swarm.net.direct_reads import Answer, serve_reads
from swarm.net.listener import Server, peer_of, server_socket
from swarm.net.sockets import check_unix_path
from swarm.util.files import private_directory


class ServerSockets:
    """The sockets for local clients, and those to which port 2377 is relayed."""

    def __init__(self, run_dir: Path) -> None:
        self.control = run_dir / MANAGER_SOCKET
        self.directory = self.control.parent
        self._reads = run_dir / MANAGER_READ_SOCKET

    def create_directory(self) -> None:
        private_directory(self.directory)

    def path(self, server: Server) -> Path:
        """Return the socket to which the listener relays the connections for ``server``."""
        return server_socket(self.directory, server)

    def create_server(self, path: Path, options: Sequence[tuple[str, Any]]) -> grpc.aio.Server:
        """Return a gRPC server that is bound to ``path``, replacing any socket left there."""
        server = grpc.aio.server(options=options)
        check_unix_path(path).unlink(missing_ok=True)
        server.add_insecure_port(f"unix:{path}")
        return server

    async def serve_reads(self, answer: Answer) -> None:
        """Answer the direct reads of the API process, until cancelled."""
        await serve_reads(self._reads, answer)

    def restrict_control(self) -> None:
        """Allow only this user to connect to the control socket."""
        self.control.chmod(0o600)

    def identify(self, peer: str) -> PeerIdentity:
        """Return the address and identity of a relayed client, given gRPC's name for it."""
        return peer_of(peer)
