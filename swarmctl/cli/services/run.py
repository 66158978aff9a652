"""The ``swarm service run`` command, which runs a one-off task like those of a service."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Any

import click

from swarm.api.overswarm.v1.local_pb2 import StreamOpen, StreamRequest, StreamResponse
from swarm.client import Client
from swarm.errors import InvalidArgumentError
from swarmctl.cli.containers.stream import exit_code_125, terminal_size
from swarmctl.cli.parsing.inputs import environment
from swarmctl.cli.parsing.options import add_options, flag, option, pass_client, repeatable, switch
from swarmctl.cli.printing.output import print_warning
from swarmctl.cli.services.exec import run_remotely

session_options: Callable[[Any], Any] = add_options(
    [
        switch("-i, --interactive", "Pass STDIN to the command (default: true)"),
        flag("-T, --no-tty, --no-TTY, no_tty", "Allocate no pseudo-TTY, even on a terminal"),
        option("-u, --user", "Username or UID (format: <name|uid>[:<group|gid>])"),
        option("-w, --workdir", "Working directory inside the container"),
        repeatable("-e, --env", "Set environment variables", "KEY[=VALUE]"),
    ]
)
"""Adds the options that Compose's ``run`` and ``exec`` share."""

run_options: Callable[[Any], Any] = add_options(
    [
        flag("--no-deps", "Has no effect: no other service is started", expose_value=False),
        flag("--rm", "Has no effect: the task is always removed", expose_value=False),
        option(
            "--entrypoint", "Override the entrypoint and drop the service's command", default=None
        ),
        flag("-t, --tty", "Allocate a pseudo-TTY (default: on a terminal)"),
        session_options,
    ]
)


@click.command(context_settings={"allow_interspersed_args": False})
@repeatable("--env-file", "Read environment variables from a file", "FILE")
@run_options
@click.argument("service")
@click.argument("argv", metavar="[COMMAND [ARG...]]", nargs=-1, type=click.UNPROCESSED)
@exit_code_125()
@pass_client
def run(client: Client, service: str, argv: tuple[str, ...], **flags: Any) -> int:
    """Run a one-off command in a new task of a service.

    The task has the service's image, variables, secrets, networks and volumes, but gets none of
    its traffic. It runs on the node with the data of the first replica; use SERVICE.SLOT or
    SERVICE.NODE for another. It is removed when the command ends, or when you interrupt it.

    \b
    Example:
      swarm service run shop_web ./manage.py createsuperuser
    """  # noqa: D301
    return run_one_off(client, service, argv, flags)


def run_one_off(client: Client, service: str, argv: tuple[str, ...], flags: dict[str, Any]) -> int:
    """Run a command in a new task of a service, and return its exit code."""
    first = opening(service, argv[1:] if argv[:1] == ("--",) else argv, flags)

    def start(requests: Iterator[StreamRequest]) -> Iterable[StreamResponse]:
        # Wait here, where Ctrl-C still works: the terminal is put into raw mode afterwards.
        responses = client.exec.RunOneOff(requests)
        for response in responses:
            if not response.warning:
                return chain([response], responses)
            print_warning(response.warning)
        return ()

    return run_remotely(client, start, first)


def opening(service: str, argv: tuple[str, ...], flags: dict[str, Any]) -> StreamOpen:
    """Return the first message of the stream, which describes the command."""
    wants_tty = flags.get("tty", False)
    has_input = flags["interactive"] is not False
    if wants_tty and flags["no_tty"]:
        raise InvalidArgumentError("-t and -T contradict each other: omit one")
    if wants_tty and has_input and not sys.stdin.isatty():
        raise InvalidArgumentError("the input is not a terminal: omit -t")
    is_on_terminal = sys.stdin.isatty() and sys.stdout.isatty()
    rows, columns = terminal_size()
    first = StreamOpen(
        container=service,
        argv=argv,
        cwd=flags["workdir"],
        user=flags["user"],
        tty=wants_tty or (is_on_terminal and not flags["no_tty"]),
        stdin_open=has_input,
        env=environment(flags.get("env_file", ()), flags["env"]),
        rows=rows,
        columns=columns,
    )
    if flags.get("entrypoint") is not None:
        try:
            first.entrypoint.words[:] = shlex.split(flags["entrypoint"])
        except ValueError as error:
            raise InvalidArgumentError(f"--entrypoint: {str(error).lower()}") from error
        first.entrypoint.SetInParent()
    return first
