"""The name servers that this host uses."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Final

RESOLV_CONF: Final = Path("/etc/resolv.conf")
SYSTEMD: Final = Path("/run/systemd/resolve/resolv.conf")
"""Has the servers behind systemd-resolved, which itself listens on the host's loopback interface only."""


def name_servers(path: Path = RESOLV_CONF) -> tuple[str, ...]:
    """Return the first three name servers, as resolv.conf(5) limits them; none if the file is unreadable."""
    try:
        with path.open("rb", buffering=0) as file:  # the cheapest way: it is polled
            lines = file.readall().decode(errors="replace").splitlines()
    except OSError:
        return ()
    words = [line.split() for line in lines]
    return tuple(each[1] for each in words if len(each) > 1 and each[0] == "nameserver")[:3]


def copied_name_servers(paths: Iterable[Path] = (RESOLV_CONF, SYSTEMD)) -> tuple[str, ...]:
    """Return the IPv4 addresses of name servers that container engines copy from this host into containers."""
    found = (server for path in paths for server in name_servers(path) if ":" not in server)
    return tuple(dict.fromkeys(found))
