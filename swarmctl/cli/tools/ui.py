"""The ``swarm ui`` command, which serves the web UI on a loopback address."""

from __future__ import annotations

import asyncio
import ipaddress
import os
import sys
import threading
import webbrowser
from pathlib import Path
from typing import Final

import click

from swarm.client import connect
from swarm.errors import HostError, PreconditionError
from swarm.process.daemon_socket import socket_path
from swarm.ssh.session import session_of
from swarmctl.cli.parsing.options import option

_LISTEN: Final = "127.0.0.1:8377"


@click.command()
@option("--listen", "Loopback address and port", metavar="IP:PORT", default=_LISTEN)
@click.pass_obj
def ui(host: str | None, listen: str) -> None:
    """Show the cluster in a web browser, until Ctrl-C.

    The page shows what runs where, which paths and services fail, and traces the path between two
    containers. It needs a manager, and listens on loopback only. To open the page on your own
    machine, run this there:

    \b
      SWARM_HOST=ssh://USER@MANAGER swarm ui
    """  # noqa: D301  # click needs the backspace character
    address, _, port = listen.rpartition(":")
    try:
        loopback = ipaddress.ip_address(address.strip("[]")).is_loopback and port.isdecimal()
    except ValueError:
        loopback = False
    if not loopback or int(port) > 65_535:
        raise click.BadParameter(
            f"{listen!r} is not a loopback address and a port, such as {_LISTEN}",
            param_hint="--listen",
        )
    with connect(host) as client:
        if not client.info().manager:
            raise PreconditionError("this node is not a manager: run 'swarm ui' on a manager node")
    asyncio.run(_serve(host, address.strip("[]"), int(port)))


async def _serve(host: str | None, address: str, port: int) -> None:
    from aiohttp import web

    from swarmctl.ui.server import UiServer
    from swarmctl.ui.source import Source

    source = Source(Path(socket_path(host)))
    server = UiServer(source)
    runner = web.AppRunner(server.application(), access_log=None, shutdown_timeout=0.5)
    await runner.setup()
    try:
        site = web.TCPSite(runner, address, port)
        try:
            await site.start()
        except OSError as error:
            raise HostError(
                f"cannot listen on {address}:{port}: {error.strerror}. Choose another port with"
                " --listen"
            ) from error
        shown = f"[{address}]" if ":" in address else address
        url = f"http://{shown}:{site.port}/?secret={server.secret}"
        click.echo(f"Open {url}\nPress Ctrl-C to stop.")
        if session_of(host) and _has_browser():
            threading.Thread(target=webbrowser.open, args=(url,), daemon=True).start()
        await _until_disconnected(asyncio.create_task(source.run()), host)
    finally:
        await runner.cleanup()


def _has_browser() -> bool:
    """Return whether a person runs this on a desktop. A text browser would take the terminal."""
    variables = ("BROWSER", "DISPLAY", "WAYLAND_DISPLAY")
    return sys.stdout.isatty() and (sys.platform == "darwin" or any(map(os.getenv, variables)))


async def _until_disconnected(serving: asyncio.Task[None], host: str | None) -> None:
    """Wait for the page's source. That outlasts a daemon's restart, but SSH does not come back."""
    session = session_of(host)
    try:
        while not (await asyncio.wait([serving], timeout=1 if session else None))[0]:
            if session and (failure := session.failure()):
                raise failure
        serving.result()
    finally:
        serving.cancel()
