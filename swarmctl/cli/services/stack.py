"""``swarm stack``: runs ``docker stack``, which interprets Compose files, against this swarm."""

from __future__ import annotations

import os
from typing import Final

import click

from swarm.ssh.session import session_of
from swarmctl.cli.api import NODE_INFO, Api
from swarmctl.cli.docker_command import docker_environment, find_docker
from swarmctl.cli.printing.output import print_warning
from swarmctl.docker_snap import snap_problem

_HEADERS: Final = "DOCKER_CUSTOM_HEADERS"
_DEPLOY: Final = frozenset({"deploy", "up"})


@click.command(context_settings={"ignore_unknown_options": True, "allow_interspersed_args": False})
@click.argument("arguments", metavar="COMMAND [ARG...]", nargs=-1, type=click.UNPROCESSED)
@click.pass_obj
def stack(host: str | None, arguments: tuple[str, ...]) -> None:
    """List or remove stacks, or deploy one as Docker Swarm does.

    This runs 'docker stack', with its commands: ls, ps, services, rm, config and deploy. It also
    works on the stacks that 'swarm deploy' creates.

    Use 'swarm stack deploy -c FILE STACK' for a file that was written for Docker Swarm, and 'swarm
    deploy' otherwise. A deployment first prints what 'swarm policy check' finds in its files. Its
    ports stay on their host addresses, and with --detach=false, a rollback gives the exit status 1.
    """
    docker = find_docker()
    api = Api(host)
    address = api.address
    if snap := snap_problem(address):
        print_warning(str(snap))
    environment = docker_environment() | {"DOCKER_HOST": address}
    headers = (environment.get(_HEADERS), "=".join(api.user_header()))
    environment[_HEADERS] = ",".join(filter(None, headers))
    if session := session_of(host):
        Api(host).get(NODE_INFO)  # The docker command could not say why the server refuses it.
    if not _DEPLOY.isdisjoint(arguments) and {"-h", "--help"}.isdisjoint(arguments):
        from swarmctl.cli.services import stack_deploy  # loads protobuf

        parsed = stack_deploy.parse(arguments)
        # The docker command refuses any other form of a deployment.
        if parsed.files and len(parsed.names) == 2 and parsed.names[0] in _DEPLOY:
            click.get_current_context().exit(stack_deploy.deploy(api, docker, parsed, environment))
    if session:
        session.keep_across_exec()
    os.execve(docker, ["docker", "stack", *arguments], environment)  # noqa: S606
