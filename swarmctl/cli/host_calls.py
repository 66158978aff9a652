"""Runs a function on the daemon's host, for the few checks that read its files or kernel."""

from __future__ import annotations

import importlib
from typing import Any, Final

from swarm.errors import UnimplementedError
from swarm.process.daemon_socket import socket_path, why_unreachable
from swarm.release import version
from swarm.ssh.address import is_remote

CALLS: Final = {
    "compare_paths": "swarmctl.cli.deploy.mount_files:compare",
    "create_directories": "swarmctl.cli.deploy.mount_files:create",
    "doctor": "swarmctl.diagnose.host_report:report",
    "exposure": "swarmctl.cli.deploy.exposure:ask_daemon",
    "has_program": "swarmctl.cli.containers.image_hint:has_program",
    "reach": "swarmctl.cli.host_calls:reach",
    "survey_paths": "swarmctl.cli.deploy.mount_files:survey",
}
"""The functions by their names, which other releases use too.

Each takes the daemon's address on its own host, and keyword arguments. Both those and the result
must be JSON.
"""


def call_host(host: str | None, name: str, /, **arguments: Any) -> Any:
    """Call one of :data:`CALLS` with the user's rights: here, or on the host of an SSH address."""
    if is_remote(host):
        from swarm.ssh.session import session_of

        if session := session_of(host):
            return session.call(name, **arguments)
    if name not in CALLS:
        raise UnimplementedError(f"the server has Overswarm {version()}: upgrade it for this")
    module, _, function = CALLS[name].partition(":")
    return getattr(importlib.import_module(module), function)(host, **arguments)


def reach(host: str | None) -> str:
    """Return why this user cannot connect to the daemon, if that is so."""
    return str(why_unreachable(socket_path(host)) or "")
