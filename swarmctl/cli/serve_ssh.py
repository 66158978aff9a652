"""``swarm serve-ssh``: the server's end of :mod:`swarm.ssh`. It has the login's own rights."""

from __future__ import annotations

import contextlib
import json
import os
import pwd
import socket
from functools import partial
from threading import Thread
from typing import Any

from swarm.contract import DAEMON_SOCKET, SWARM_HOST
from swarm.errors import InvalidArgumentError, SwarmError
from swarm.process.daemon_socket import socket_path
from swarm.release import version
from swarm.ssh.address import is_remote
from swarm.ssh.multiplexer import Multiplexer
from swarm.ssh.protocol import CALL_SOCKET, GREETING, SERVER_COMMAND, SOCKETS
from swarmctl.cli.host_calls import call_host


def serve() -> None:
    """Relay connections on the standard input and output, until the client is gone."""
    if os.isatty(0):
        raise InvalidArgumentError(
            f"{SERVER_COMMAND} is only run by clients that have {SWARM_HOST}=ssh://USER@HOST"
        )
    if is_remote(None):  # The client means this host, not the one that the login's profile names.
        del os.environ[SWARM_HOST]
    connect = partial(_connect, socket_path())
    # Keep the called functions, and the programs that they run, away from the frames.
    source, sink = os.dup(0), os.dup(1)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(2, 1)
    os.write(sink, GREETING + json.dumps(_greeting()).encode() + b"\n")
    Multiplexer(source, sink, connect).run()


def _greeting() -> dict[str, str]:
    try:
        user = pwd.getpwuid(os.getuid()).pw_name
    except KeyError:
        user = f"user {os.getuid()}"
    return {
        "version": version(),
        "user": user,
        "home": os.environ.get("HOME", ""),
        "client_address": os.environ.get("SSH_CONNECTION", "").partition(" ")[0],
    }


def _connect(daemon: str, name: str) -> socket.socket:
    if name not in SOCKETS:
        raise ConnectionRefusedError(name)
    if name == CALL_SOCKET:
        ours, theirs = socket.socketpair()
        Thread(target=_answer, args=(ours,), daemon=True).start()
        return theirs
    run_dir = daemon.rpartition("/")[0]
    connection = socket.socket(socket.AF_UNIX)
    try:
        connection.connect(daemon if name == DAEMON_SOCKET else f"{run_dir}/{name}")
    except OSError:
        connection.close()
        raise
    return connection


def _answer(connection: socket.socket) -> None:
    with connection, connection.makefile("rb") as stream:
        answer: dict[str, Any]
        try:
            request = json.load(stream)
            answer = {"result": call_host(None, request["name"], **request["arguments"])}
        except SwarmError as error:
            answer = {"status": error.status, "error": str(error)}
        except Exception as error:  # noqa: BLE001  # Only the client can show it.
            answer = {"status": "INTERNAL", "error": f"on the server: {error!r}"}
        with contextlib.suppress(OSError):
            connection.sendall(json.dumps(answer).encode())
