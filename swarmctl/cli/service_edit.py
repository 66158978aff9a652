"""``swarm service create`` and ``update``.

They use gRPC, because Docker's API has no services without an image.
"""

from __future__ import annotations

from typing import Any, Final

import click

from swarm.api import codec
from swarm.api.docker.swarmkit import control_pb2
from swarm.client import Client
from swarmctl.cli.container_flags import container_flags, refuse_image_flags
from swarmctl.cli.lookup import find_service
from swarmctl.cli.options import (
    COUNT,
    DURATION,
    KEY_VALUE,
    detach_option,
    flag,
    option,
    pass_client,
    repeatable,
)
from swarmctl.cli.retry import retry_if_changed
from swarmctl.cli.service_spec import new_spec, updated_spec

MODES: Final = ("replicated", "global", "replicated-job", "global-job")
_ENDPOINT_MODE: Final = click.Choice(["vip", "dnsrr"])
_RESTART: Final = click.Choice(["none", "on-failure", "any"])
_UPDATE_ORDER: Final = click.Choice(["stop-first", "start-first"])

_parallelism_option = option(
    "--update-parallelism", "Tasks updated simultaneously (0 to update all at once)", type=COUNT
)
_delay_option = option("--update-delay", "Delay between updates", type=DURATION)
_failure_option = option(
    "--update-failure-action",
    "Action on update failure (default pause)",
    type=click.Choice(["pause", "continue", "rollback"]),
)


@click.command()
@click.argument("command", nargs=-1)
@option("--name", "Service name")
@option("--image", "Image to run; COMMAND replaces the command of the image")
@option("--mode", "Service mode", type=click.Choice(MODES), default="replicated")
@option("--replicas", "Number of tasks (default 1)", type=COUNT)
@option("--max-concurrent", "Number of tasks of a job that run at once", type=COUNT)
@option("--endpoint-mode", "Endpoint mode", type=_ENDPOINT_MODE, default="vip")
@repeatable("-p, --publish", "Publish a port as a node port", "[PORT:]PORT|target=PORT,...")
@repeatable("--network", "Network attachments: NAME or name=NAME,alias=ALIAS", "NETWORK")
@repeatable("-e, --env", "Set environment variables", "KEY=VALUE")
@option("-w, --workdir", "Working directory inside the container")
@option("--hostname", "Container hostname")
@repeatable("-l, --label", "Service labels", type=KEY_VALUE)
@repeatable("--constraint", "Placement constraints, such as node.role==worker", "EXPRESSION")
@repeatable("--placement-pref", "Add a placement preference", "spread=node.labels.NAME")
@option("--replicas-max-per-node", "Maximum number of tasks per node", type=COUNT, default=0)
@option("--restart-condition", "Restart when condition is met (default any)", type=_RESTART)
@option("--restart-delay", "Delay between restart attempts (default 5s)", type=DURATION)
@option("--restart-max-attempts", "Maximum number of restarts", type=COUNT, default=0)
@_parallelism_option
@_delay_option
@_failure_option
@option("--update-order", "Update order (default stop-first)", type=_UPDATE_ORDER)
@container_flags
@detach_option
@pass_client
def create(client: Client, command: tuple[str, ...], **flags: Any) -> None:
    """Create a new service."""
    if flags["mode"].startswith("global") and flags["replicas"] is not None:
        raise click.UsageError("replicas can only be used with replicated or replicated-job mode")
    if flags["mode"] != "replicated-job" and flags["max_concurrent"] is not None:
        raise click.UsageError("max-concurrent can only be used with replicated-job mode")
    if not command and not flags["image"]:
        raise click.UsageError("a COMMAND or --image is required")
    if not flags["image"]:
        refuse_image_flags(flags)
    request = control_pb2.CreateServiceRequest(spec=codec.encode(new_spec(client, command, flags)))
    click.echo(client.control.CreateService(request).service.id)


@click.command()
@click.argument("name", metavar="SERVICE")
@option("--image", "Service image tag")
@option("--args", "Service command args", metavar="COMMAND", default=None)
@option("--replicas", "Number of tasks", type=COUNT)
@option("--endpoint-mode", "Endpoint mode", type=_ENDPOINT_MODE)
@repeatable("--publish-add", "Add or update a published port", "PORT")
@repeatable("--publish-rm", "Remove a published port by its target port", "TARGET[/PROTOCOL]")
@repeatable("--network-add", "Add a network", "NETWORK")
@repeatable("--network-rm", "Remove a network", "NETWORK")
@repeatable("--env-add", "Add or update an environment variable", "KEY=VALUE")
@repeatable("--env-rm", "Remove an environment variable", "KEY")
@repeatable("--label-add", "Add or update a service label", type=KEY_VALUE)
@repeatable("--label-rm", "Remove a label by its key", "KEY")
@_parallelism_option
@_delay_option
@_failure_option
@option("--update-order", "Update order", type=_UPDATE_ORDER)
@flag("--force", "Force update even if no changes require it")
@flag("--rollback", "Rollback to previous specification")
@detach_option
@pass_client
def update(client: Client, name: str, **flags: Any) -> None:
    """Update a service."""
    if all(value in (None, "", (), False) for value in flags.values()):
        raise click.UsageError("nothing to change: use at least one flag")
    send = _update if flags["rollback"] else retry_if_changed(_update)
    send(client, name, flags)
    click.echo(name)


def _update(client: Client, name: str, flags: dict[str, Any]) -> None:
    found = find_service(client, name)
    request = control_pb2.UpdateServiceRequest(service_id=found.id)
    request.service_version.index = found.meta.version.index
    if flags["rollback"]:
        request.rollback = control_pb2.UpdateServiceRequest.PREVIOUS
    else:
        request.spec.CopyFrom(codec.encode(updated_spec(client, found.spec, flags)))
    client.control.UpdateService(request)
