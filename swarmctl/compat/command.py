"""The deprecated command ``swarm scheduler run``, which predates the built-in scheduler."""

from __future__ import annotations

import asyncio
import signal
import tempfile
from contextlib import AbstractAsyncContextManager
from pathlib import Path

import click

from swarm.contract import SCHEDULER_LABEL
from swarm.errors import first_error
from swarm.process.daemon_socket import socket_path
from swarm.process.log import LEVELS, configure
from swarm.scheduler import SchedulerClient, connect, connect_local, load_credentials, load_managers
from swarmctl.compat.external_scheduler import Keeper


@click.group(hidden=True)
def scheduler() -> None:
    """Run an external scheduler (deprecated)."""


@scheduler.command()
@click.option(
    "--cert",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Directory from 'swarm client-cert create'; not needed on a manager",
)
@click.option(
    "--manager", "managers", multiple=True, metavar="HOST:PORT", help="Manager to connect to"
)
@click.option(
    "--service", "names", multiple=True, metavar="NAME", help="Schedule only these services"
)
@click.option("--log-level", type=click.Choice(LEVELS), default="info", help="Log level")
@click.pass_obj
def run(
    host: str | None,
    cert: Path | None,
    managers: tuple[str, ...],
    names: tuple[str, ...],
    log_level: str,
) -> None:
    """Keep the tasks of services running, spread over the nodes, until interrupted (deprecated)."""
    click.echo(
        "Warning: 'swarm scheduler run' is deprecated, because the managers schedule services "
        "themselves. To hand a service back to them, stop this command and run "
        f"'swarm service update --label-rm {SCHEDULER_LABEL} SERVICE'.",
        err=True,
    )
    configure(level=log_level)
    with tempfile.TemporaryDirectory(prefix="swarm-scheduler-") as sockets:
        if cert is None:
            connection = connect_local(Path(socket_path(host)))
        else:
            connection = connect(
                managers or load_managers(cert), load_credentials(cert), directory=Path(sockets)
            )
        try:
            asyncio.run(_run(connection, names))
        except ExceptionGroup as errors:
            raise first_error(errors) or errors from None


async def _run(
    connection: AbstractAsyncContextManager[SchedulerClient], names: tuple[str, ...]
) -> None:
    stop = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)

    async def schedule() -> None:
        async with connection as client:
            # Fail early on a wrong address or certificate. A watch would retry forever.
            await client.nodes()
            await Keeper(client, names).run()

    async with asyncio.TaskGroup() as group:
        scheduling = group.create_task(schedule())
        await stop.wait()
        scheduling.cancel()
