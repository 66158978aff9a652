"""Finds the sockets of this host's engine and of its containerd. All operations block."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Final

import grpc

from manager.images.engine import EngineExport
from swarm.api.overswarm.v1.local_pb2 import InfoRequest
from swarm.api.overswarm.v1.local_pb2_grpc import LocalStub
from swarm.contract import DAEMON_SOCKET, DOCKER_SOCKET
from swarm.docker.sockets import root_of
from swarm.errors import SwarmError
from swarm.linux.peers import below
from swarm.net import grpc_options

AGENT_SECONDS: Final = 2.0


class HostSockets:
    """The ways to the images of the host whose daemon has its sockets in ``run_dir``."""

    def __init__(self, run_dir: Path) -> None:
        self._run_dir = run_dir
        self._containerd: dict[Path, tuple[str, str] | None] = {}  # Asking Docker is slow.

    def engine(self) -> Path:
        """Return the engine's socket or, if the agent names none, the slower one of our proxy."""
        options = grpc_options.client()
        with (
            contextlib.suppress(grpc.RpcError),
            grpc.insecure_channel(f"unix:{self._run_dir / DAEMON_SOCKET}", options) as channel,
        ):
            if path := LocalStub(channel).Info(InfoRequest(), timeout=AGENT_SECONDS).engine:
                return Path(path)
        return self._run_dir / DOCKER_SOCKET

    def containerd(self, engine: EngineExport) -> tuple[Path, str] | None:
        """Return the socket and the namespace in which an engine keeps its images, if known."""
        with contextlib.suppress(SwarmError, OSError):
            if engine.path not in self._containerd:
                self._containerd[engine.path] = engine.containerd()
            if known := self._containerd[engine.path]:
                address, namespace = known
                return below(root_of(engine.path), address), namespace
        return None

    def forget(self) -> None:
        """Ask the engine again next time, because its configuration may have changed."""
        self._containerd.clear()
