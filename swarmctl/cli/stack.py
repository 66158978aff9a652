"""``swarm stack``: runs ``docker stack``, which interprets Compose files, against this swarm."""

from __future__ import annotations

import os
import shutil

import click

from swarm.errors import HostError
from swarmctl.cli.api import Api
from swarmctl.cli.options import pass_api

_CONNECTION_VARIABLES = ("DOCKER_CONTEXT", "DOCKER_TLS", "DOCKER_TLS_VERIFY", "DOCKER_CERT_PATH")


@click.command(context_settings={"ignore_unknown_options": True, "allow_interspersed_args": False})
@click.argument("arguments", metavar="COMMAND [ARG...]", nargs=-1, type=click.UNPROCESSED)
@pass_api
def stack(api: Api, arguments: tuple[str, ...]) -> None:
    """Manage stacks, using the docker command.

    The commands are those of 'docker stack': deploy, ls, ps, services, config and rm. For example:
    swarm stack deploy -c compose.yaml shop
    """
    docker = shutil.which("docker")
    if docker is None:
        raise HostError(
            "stacks need the docker command: install Docker's client (no engine is needed on this host)"
        )
    environment = {
        name: value for name, value in os.environ.items() if name not in _CONNECTION_VARIABLES
    }
    os.execve(docker, ["docker", "stack", *arguments], environment | {"DOCKER_HOST": api.address})  # noqa: S606
