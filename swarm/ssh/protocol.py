"""What a relay and ``swarm serve-ssh`` agree on, besides the multiplexer's frames.

The server first prints one line: :data:`GREETING` and a JSON object. This line never changes its
form, so that any two releases can compare their versions. Frames follow.
"""

from __future__ import annotations

from typing import Final

from swarm.contract import DAEMON_SOCKET, DOCKER_SOCKET

SERVER_COMMAND: Final = "serve-ssh"
"""The subcommand of ``swarm`` that ssh runs on the server."""

GREETING: Final = b"overswarm-ssh "

CALL_SOCKET: Final = "calls.sock"
"""The socket on which a command has the server run a function.

A connection carries one JSON object with ``name`` and ``arguments``, and then one with either
``result``, or ``status`` and ``error``.
"""

SOCKETS: Final = (DAEMON_SOCKET, DOCKER_SOCKET, CALL_SOCKET)
"""The names of the relay's sockets, which are also the targets of the multiplexer's streams."""

RUN_AGAIN: Final = ": run the command again"
"""The end of the error about a lost connection."""
