"""``swarm stack``: runs ``docker stack``, which interprets Compose files, against this swarm."""

from __future__ import annotations

import os
import re
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import BinaryIO, Final

import click

from swarm.ssh.session import session_of
from swarmctl.cli.api import NODE_INFO, Api
from swarmctl.cli.docker_command import docker_environment, find_docker
from swarmctl.cli.printing.output import print_warning
from swarmctl.docker_snap import snap_problem

_HEADERS: Final = "DOCKER_CUSTOM_HEADERS"
_NOT_IN_DRY_RUN: Final = re.compile(r"(-d|--detach|--with-registry-auth)(=.*)?")
_FILE_OPTION: Final = re.compile(r"^(-c=?|--compose-file=)")


@click.command(context_settings={"ignore_unknown_options": True, "allow_interspersed_args": False})
@click.argument("arguments", metavar="COMMAND [ARG...]", nargs=-1, type=click.UNPROCESSED)
@click.pass_obj
def stack(host: str | None, arguments: tuple[str, ...]) -> None:
    """List or remove stacks, or deploy one as Docker Swarm does.

    This runs 'docker stack', with its commands: ls, ps, services, rm, config and deploy. It also
    works on the stacks that 'swarm deploy' creates.

    Use 'swarm stack deploy -c FILE STACK' for a file that was written for Docker Swarm, and 'swarm
    deploy' otherwise. A deployment first prints what 'swarm policy check' finds in its files.
    """
    docker = find_docker()
    api = Api(host)
    address = api.address
    if snap := snap_problem(address):
        print_warning(str(snap))
    if arguments[:1] in {("deploy",), ("up",)} and {"-h", "--help"}.isdisjoint(arguments):
        _check(host, arguments[1:])
    environment = docker_environment() | {"DOCKER_HOST": address}
    headers = (environment.get(_HEADERS), "=".join(api.user_header()))
    environment[_HEADERS] = ",".join(filter(None, headers))
    if session := session_of(host):
        Api(host).get(NODE_INFO)  # The docker command could not say why the server refuses it.
        session.keep_across_exec()
    os.execve(docker, ["docker", "stack", *arguments], environment)  # noqa: S606


def _check(host: str | None, arguments: Sequence[str]) -> None:
    from swarmctl.cli.networking.policy_check import warn_before_deploying

    files: set[str] = set()
    for argument in arguments:
        files.update(_FILE_OPTION.sub("", argument).split(","))
    stdin = b"" if files.isdisjoint(("-", "/dev/stdin")) else _copy_stdin()
    if any(os.access(file, os.R_OK) and Path(file).is_fifo() for file in files):
        print_warning("the stack's policy was not checked: a pipe can be read only once")
    else:
        words = [argument for argument in arguments if not _NOT_IN_DRY_RUN.fullmatch(argument)]
        warn_before_deploying(host, words, stdin)


def _copy_stdin() -> bytes:
    """Return the standard input, and leave a copy of it in its place for the docker command."""
    data = sys.stdin.buffer.read()
    with _anonymous_file() as copy:
        copy.write(data)
        copy.seek(0)
        os.dup2(copy.fileno(), sys.stdin.fileno())
    return data


def _anonymous_file() -> BinaryIO:
    """Return a file without a name. On Linux, it is in memory, as its content may be secret."""
    if sys.platform != "linux":
        return tempfile.TemporaryFile()
    from swarm.linux import libc

    return os.fdopen(libc.memfd_create("stack"), "w+b")
