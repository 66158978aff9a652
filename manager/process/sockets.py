"""The Unix sockets on which a manager serves gRPC."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import grpc.aio

from swarm.contract import MANAGER_SOCKET
from swarm.identity.certs import PeerIdentity
from swarm.net.listener import Server, peer_of, server_socket
from swarm.net.sockets import check_unix_path
from swarm.util.files import private_directory


class ServerSockets:
    """The control socket for local clients, and the sockets to which port 2377 is relayed."""

    def __init__(self, run_dir: Path) -> None:
        self.control = run_dir / MANAGER_SOCKET
        self.directory = self.control.parent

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

    def restrict_control(self) -> None:
        """Allow only this user to connect to the control socket."""
        self.control.chmod(0o600)

    def identify(self, peer: str) -> PeerIdentity:
        """Return the address and identity of a relayed client, given gRPC's name for it."""
        return peer_of(peer)
