"""Locates the daemon's socket, for :mod:`swarm.client` and :mod:`swarmctl.cli.api`."""

from __future__ import annotations

import os
import socket
import sys
from typing import TYPE_CHECKING

from swarm.contract import DAEMON_SOCKET, RUN_DIR, SOCKET_GROUP, SWARM_HOST
from swarm.errors import InvalidArgumentError, SwarmError, UnavailableError
from swarm.ssh.address import is_remote

if TYPE_CHECKING:
    from swarm.ssh.session import Session

SYSTEMD_MARKER = "/run/systemd/system"
"""A directory that exists only on hosts that have booted with systemd."""


class DaemonUnreachableError(UnavailableError):
    """The client cannot connect to the daemon's socket."""

    @classmethod
    def at(cls, path: str) -> DaemonUnreachableError:
        """Create the error for an unreachable socket at ``path``, with advice on how to fix it."""
        if os.access(path, os.F_OK) and not os.access(path, os.R_OK | os.W_OK):
            return cls(f"permission denied on the daemon's socket {path}: {_how_to_access(path)}")
        text = f"cannot connect to the Swarm daemon at unix://{path}. Is 'swarm daemon' running?"
        if path != f"{RUN_DIR}/{DAEMON_SOCKET}":
            return cls(text)
        advice = []
        if os.access(SYSTEMD_MARKER, os.F_OK):
            advice.append("Start it with 'systemctl start swarm'")
        if not os.access(RUN_DIR, os.F_OK):
            advice.append(f"For a swarm elsewhere, set {SWARM_HOST}=ssh://USER@HOST")
        return cls(f"{text} {'. '.join(advice)}".rstrip())


def socket_path(host: str | None = None) -> str:
    """Return the daemon's socket path from ``host``, ``SWARM_HOST`` or the default.

    For an ``ssh://`` address, this connects, and returns a local socket that leads to that host.

    Raises:
        InvalidArgumentError: the address is malformed.
        SwarmError: the SSH connection has failed.
    """
    if is_remote(host):
        from swarm.ssh.session import session_of  # slow to import

        if session := session_of(host):
            return f"{session.directory}/{DAEMON_SOCKET}"
    host = host or os.environ.get(SWARM_HOST) or f"{RUN_DIR}/{DAEMON_SOCKET}"
    path = host.removeprefix("unix://")
    if not path.startswith("/"):
        raise InvalidArgumentError(
            f"{host!r} is not a daemon address: use unix:///path/to/{DAEMON_SOCKET} or"
            " ssh://[USER@]HOST[:PORT]"
        )
    return path


def ssh_sessions() -> list[Session]:
    """Return this process's SSH connections, without importing their module for nothing."""
    module = sys.modules.get("swarm.ssh.session")
    return module.sessions() if module else []


def why_unreachable(path: str) -> SwarmError | None:
    """Return why no daemon accepts connections on the socket at ``path``, or None if one does.

    A relay's socket accepts every connection, so the remote host is asked.
    """
    for session in ssh_sessions():
        if session.directory == path.rpartition("/")[0]:
            try:
                reason = session.call("reach")
            except SwarmError as error:
                return error
            return (
                DaemonUnreachableError(f"on {session.address.host}: {reason}") if reason else None
            )
    with socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(1)
        try:
            probe.connect(path)
        except OSError:
            return DaemonUnreachableError.at(path)
    return None


def _how_to_access(path: str) -> str:
    import grp

    try:
        owner = os.stat(path).st_gid  # noqa: PTH116  # pathlib is slow to import
        group = grp.getgrgid(owner).gr_name if owner else ""
    except (OSError, KeyError):
        group = ""
    if group:
        return (
            f"run as root, or join the group {group} with 'sudo usermod -aG {group} $USER' and log"
            " in again"
        )
    return (
        f"run as root, or create the group {SOCKET_GROUP}, join it, restart the daemon and log in"
        " again"
    )
