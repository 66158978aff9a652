"""Locates the local daemon's socket, for :mod:`swarm.client` and :mod:`swarmctl.cli.api`."""

from __future__ import annotations

import os

from swarm.contract import DAEMON_SOCKET, RUN_DIR, SWARM_HOST
from swarm.errors import InvalidArgumentError, UnavailableError

SYSTEMD_MARKER = "/run/systemd/system"
"""A directory that exists only on hosts that have booted with systemd."""


class DaemonUnreachableError(UnavailableError):
    """The client cannot connect to the daemon's socket."""

    @classmethod
    def at(cls, path: str) -> DaemonUnreachableError:
        """Create the error for an unreachable socket at ``path``, with advice on how to fix it."""
        if os.access(path, os.F_OK) and not os.access(path, os.R_OK | os.W_OK):
            return cls(
                f"permission denied on the daemon's socket {path}: "
                "run as root, or as a member of the group that owns it"
            )
        text = f"cannot connect to the Swarm daemon at unix://{path}. Is 'swarm daemon' running?"
        if path == f"{RUN_DIR}/{DAEMON_SOCKET}" and os.access(SYSTEMD_MARKER, os.F_OK):
            text += " Start it with 'systemctl start swarm'"
        return cls(text)


def socket_path(host: str | None = None) -> str:
    """Return the daemon's socket path from ``host``, ``SWARM_HOST`` or the default.

    Raises:
        InvalidArgumentError: the address is neither ``unix:///path`` nor an absolute path.
    """
    host = host or os.environ.get(SWARM_HOST) or f"{RUN_DIR}/{DAEMON_SOCKET}"
    path = host.removeprefix("unix://")
    if not path.startswith("/"):
        raise InvalidArgumentError(
            f"{host!r} is not a daemon address: use unix:///path/to/{DAEMON_SOCKET}"
        )
    return path
