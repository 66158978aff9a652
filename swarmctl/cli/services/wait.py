"""``--detach=false``: waits until a service has converged."""

from __future__ import annotations

import time
from typing import Final

import click

from swarm.errors import NotFoundError, PreconditionError
from swarmctl.cli.api import Api, path
from swarmctl.cli.parsing.options import FunctionT, flag, is_turned_off
from swarmctl.cli.printing.output import printable

POLL_INTERVAL: Final = 0.2


def wait_options(command: FunctionT) -> FunctionT:
    """Add ``--detach`` and ``--quiet``, passed as ``wait`` and ``quiet``."""
    command = flag("-q, --quiet", "Suppress progress output")(command)
    return flag(
        "-d, --detach, wait",
        "Exit immediately (the default); --detach=false waits for the service to converge",
        callback=lambda ctx, param, _: is_turned_off(ctx, param),
    )(command)


def wait_until_converged(api: Api, name: str, *, quiet: bool, is_rollback: bool = False) -> None:
    """Wait until a service's tasks run with its current spec, or its job has completed.

    Raises:
        PreconditionError: the update is paused, stuck or rolled back, a slot was given up, the job
            has failed, or the service was removed.
    """
    from swarmctl.cli.services import rollouts  # loads protobuf

    service_id = api.get(path("services", name))["ID"]
    shown = ""
    while True:
        try:
            report = rollouts.read_rollout(api, service_id)
        except NotFoundError:
            raise PreconditionError(f"service {name} was removed") from None
        text = rollouts.describe_progress(report)
        if text != shown and not quiet:
            click.echo(printable(f"{report.name}: {text}"), err=True)
        shown = text
        if rollouts.has_converged(report, is_rollback=is_rollback):
            return
        time.sleep(POLL_INTERVAL)
