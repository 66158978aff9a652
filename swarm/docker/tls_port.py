"""The settings of the Docker API's TLS port, as a starting daemon announces them.

A TLS connection cannot move to another process, so it stays in a retired API process after a
restart. That process reads the announcement, and closes the connections that it would not admit.
Processes of other releases read it too, so fields may be added, but not changed.
"""

from __future__ import annotations

import json
import socket
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path
from typing import Final

from swarm.docker.tls_files import TlsFiles
from swarm.errors import HostError
from swarm.util.files import write_json

ANNOUNCEMENT_FILE: Final = "api-port.json"
"""File name of the announcement, in the run directory. An empty file means a closed port."""


@dataclass(frozen=True, slots=True)
class TlsPort:
    """Where the port listens, and the operator's own files, if any. By default, it is closed."""

    hosts: tuple[str, ...] = ()
    port: int = 0
    files: TlsFiles | None = None

    @classmethod
    def of(cls, listener: socket.socket, files: TlsFiles | None) -> TlsPort:
        host, port = listener.getsockname()[:2]
        if host == "::" and not listener.getsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY):
            return cls((host, "0.0.0.0"), port, files)
        return cls((host,), port, files)

    def listens_on(self, host: str, port: int) -> bool:
        """Return whether a connection to one of this host's addresses would reach the port."""
        address = _unmapped(host)
        return port == self.port and any(
            bound == address or (bound.is_unspecified and bound.version == address.version)
            for bound in map(_unmapped, self.hosts)
        )


def announce(run_dir: Path, port: TlsPort) -> None:
    """Announce a port. If the file system is full, announce a closed one. Raises OSError."""
    path = run_dir / ANNOUNCEMENT_FILE
    files = [str(file.absolute()) for file in port.files or ()]
    try:
        write_json(path, {"hosts": port.hosts, "port": port.port, "files": files})
    except HostError:
        path.write_bytes(b"")


def announcement_id(run_dir: Path) -> tuple[int, int] | None:
    """Return a value that changes with each announcement, or None if there is none."""
    try:
        status = (run_dir / ANNOUNCEMENT_FILE).stat()
    except OSError:
        return None
    return status.st_ino, status.st_mtime_ns


def read_announcement(run_dir: Path) -> TlsPort:
    """Return the announced port, or a closed one if the announcement is unreadable."""
    try:
        fields = json.loads((run_dir / ANNOUNCEMENT_FILE).read_bytes())
        files = TlsFiles(*map(Path, fields["files"])) if fields["files"] else None
        return TlsPort(tuple(fields["hosts"]), fields["port"], files)
    except (OSError, ValueError, KeyError, TypeError):
        return TlsPort()


def _unmapped(host: str) -> IPv4Address | IPv6Address:
    address = ip_address(host)
    return (address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address
