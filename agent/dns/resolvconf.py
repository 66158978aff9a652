"""Reads the host's name servers from resolv.conf."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Final

from swarm.util.disk import on_disk

RESOLV_CONF: Final = Path("/etc/resolv.conf")
SYSTEMD: Final = Path("/run/systemd/resolve/resolv.conf")
"""The file that lists systemd-resolved's upstream servers.

Its own stub only listens on the host's loopback interface.
"""


def name_servers(path: Path = RESOLV_CONF) -> tuple[str, ...]:
    """Return the first three name servers in a resolv.conf file, or none if it is unreadable."""
    try:
        with path.open("rb", buffering=0) as file:  # Unbuffered is cheapest for polling.
            return parse_name_servers(file.readall())
    except OSError:
        return ()


def parse_name_servers(content: bytes) -> tuple[str, ...]:
    """Return the first three name servers in the content of a resolv.conf file."""
    servers = []
    for line in content.decode(errors="replace").splitlines():
        match line.split():
            case ["nameserver", address, *_]:
                servers.append(address)
    return tuple(servers[:3])  # the limit in resolv.conf(5)


def copied_name_servers(paths: Iterable[Path] = (RESOLV_CONF, SYSTEMD)) -> tuple[str, ...]:
    """Return the host's IPv4 name servers, which engines copy into their containers."""
    servers = []
    for path in paths:
        servers += [server for server in name_servers(path) if ":" not in server]
    return tuple(dict.fromkeys(servers))


class HostNameServers:
    """The host's name servers as last read, so that connecting a container needs no disk.

    Attributes:
        own: see :func:`name_servers`.
        copied: see :func:`copied_name_servers`.
    """

    def __init__(self) -> None:
        self.own: tuple[str, ...] = ()
        self.copied: tuple[str, ...] = ()

    async def read_own(self) -> bool:
        """Update ``own``, and return whether it has changed."""
        known = self.own
        self.own = await on_disk(name_servers) or known  # empty while the file is being rewritten
        return self.own != known

    async def read_copied(self) -> None:
        self.copied = await on_disk(copied_name_servers)
