"""The HTTP server that dockerd calls for its network driver ``overswarm``.

Each call is a POST request to ``/NetworkDriver.Join`` and the like, with JSON in both directions.
dockerd repeats a call for 15 s if nobody answers, and waits indefinitely once it is accepted.

Source: moby ``libnetwork/docs/remote.md``, ``libnetwork/drivers/remote/api``,
``libnetwork/ipams/remote/api``.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Awaitable, Callable, Mapping
from contextvars import ContextVar
from pathlib import Path
from typing import Any, Final

import structlog

from swarm.errors import SwarmError
from swarm.util.untrusted import json_untrusted

NAME: Final = "overswarm"
"""Name of the Docker network driver, and of the socket by which dockerd discovers it."""

SPEC_DIRECTORIES: Final = ("etc/docker/plugins", "usr/lib/docker/plugins")
"""Where dockerd looks for the files that name the addresses of plugins."""

DIRECTORY: Final = "run/docker/plugins"
MAX_REQUEST: Final = 1 << 20
_FIRST_DESCRIPTOR: Final = 3

Call = Callable[[Mapping[str, Any]], Awaitable[Mapping[str, Any]]]

caller: ContextVar[int] = ContextVar("caller", default=0)
"""The process ID of the dockerd whose call is being served, or 0 if it is unknown."""

log = structlog.get_logger(component="engines")


def socket_path(root: Path) -> Path:
    """Return the path of the driver's socket below ``root``, dockerd's root directory."""
    return root / DIRECTORY / f"{NAME}.sock"


def has_other_plugins(root: Path) -> bool:
    """Return whether dockerd may find a plugin besides ours. ``root`` is its root directory."""
    own = socket_path(root).name
    for directory in (DIRECTORY, *SPEC_DIRECTORIES):
        try:
            if any(path.name != own for path in (root / directory).iterdir()):
                return True
        except FileNotFoundError:
            continue
        except OSError:
            return True
    return False


def inherited(path: Path) -> socket.socket | None:
    """Return the socket for ``path`` that systemd passed to this process, if any.

    With socket activation, dockerd's calls are queued while the agent restarts.

    Source: sd_listen_fds(3).
    """
    if os.environ.get("LISTEN_PID") != str(os.getpid()):
        return None
    for number in range(_FIRST_DESCRIPTOR, _FIRST_DESCRIPTOR + int(os.environ["LISTEN_FDS"])):
        sock = socket.socket(fileno=os.dup(number))
        if sock.getsockname() == str(path):
            return sock
        sock.close()
    return None


def bind(path: Path) -> socket.socket:
    """Create the driver's listening socket. Raise OSError on failure."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.unlink(missing_ok=True)
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
    try:
        sock.bind(str(path))
        path.chmod(0o600)
        sock.listen()  # From now on, calls queue in the backlog.
    except OSError:
        sock.close()
        raise
    return sock


async def serve(sock: socket.socket, calls: Mapping[str, Call]) -> None:
    """Serve dockerd's driver calls over HTTP until cancelled.

    Args:
        sock: the listening socket, which is closed on exit.
        calls: the handlers by name, such as ``NetworkDriver.Join``. If one raises a SwarmError,
            Docker shows the message to the user.
    """
    from aiohttp import web  # hosts without Docker never load it

    async def answer(request: web.Request) -> web.Response:
        name = request.match_info["name"]
        call = calls.get(name)
        if call is None:
            raise web.HTTPNotFound(text=f"{name} is not implemented")
        if connection := request.get_extra_info("socket"):
            # Without a length, this returns only the first field, which is the process ID.
            caller.set(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED))
        try:
            content = json_untrusted(await request.read() or b"{}")
            if not isinstance(content, dict):
                raise web.HTTPBadRequest(text="the request is not an object")
            return web.json_response(await call(content))
        except ValueError as error:
            raise web.HTTPBadRequest(text=f"the request is not JSON: {error}") from error
        except SwarmError as error:
            log.warning("engine.call.failed", call=name, reason=str(error))
            return web.json_response(dict.fromkeys(("Err", "Error"), f"{NAME}: {error}"))

    application = web.Application(client_max_size=MAX_REQUEST)
    application.add_routes([web.post("/{name}", answer)])
    runner = web.AppRunner(application, access_log=None, handle_signals=False, shutdown_timeout=1.0)
    with contextlib.closing(sock):
        try:
            await runner.setup()
            await web.SockSite(runner, sock).start()
            await asyncio.get_running_loop().create_future()
        finally:
            await runner.cleanup()
