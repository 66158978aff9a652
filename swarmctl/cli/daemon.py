"""``swarm daemon``: replaces this process with the node's agent."""

from __future__ import annotations

import os
import sys

import click

from swarm.contract import RUN_DIR, SOCKET_GROUP, STATE_DIR
from swarm.log import LEVELS
from swarmctl.cli.options import option, repeatable

_SHARED = click.Path(exists=True, file_okay=False, resolve_path=True)


@click.command()
@option("--state-dir", "Directory for persistent state", default=STATE_DIR)
@option("--run-dir", "Directory for sockets and other volatile state", default=RUN_DIR)
@option("--socket-group", "Group that may use the daemon's socket", default=SOCKET_GROUP)
@option("--metrics-addr", "Address to serve Prometheus metrics on", metavar="IP:PORT")
@option(
    "--api-addr",
    "Address to serve Docker's API on, for clients with a certificate",
    metavar="IP:PORT",
)
@repeatable(
    "--api-name", "Further name or address under which these clients reach this host", "NAME"
)
@option("--hostname", "Name of this node (default: the host's name)")
@repeatable("--share", "Directory that containers can read, besides /usr and /opt", type=_SHARED)
@option(
    "--engine", "Socket of the container engine (default: Docker's or Podman's)", metavar="PATH"
)
@option("--log-level", "Log level", type=click.Choice(LEVELS), default="info")
def daemon(share: tuple[str, ...], api_name: tuple[str, ...], **flags: str) -> None:
    """Run the node on this host until SIGTERM.

    Containers and their network traffic continue while the daemon is restarted.
    """
    options = [
        word
        for name, value in flags.items()
        if value
        for word in (f"--{name.replace('_', '-')}", value)
    ]
    options += [word for path in share for word in ("--share", path)]
    options += [word for name in api_name for word in ("--api-name", name)]
    os.execv(sys.executable, [sys.executable, "-P", "-m", "agent", *options])  # noqa: S606
