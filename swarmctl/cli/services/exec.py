"""The ``swarm service exec`` command, which runs a command in a task on any node."""

from __future__ import annotations

import sys
import threading

import click
import grpc

from swarm.api.overswarm.v1 import local_pb2
from swarm.client import Client, translate_error
from swarm.errors import InvalidArgumentError, UnavailableError
from swarm.ssh.protocol import RUN_AGAIN
from swarmctl.cli.containers.commands import exec_options
from swarmctl.cli.containers.stream import StreamCall, exit_code_125, run_stream, terminal_size
from swarmctl.cli.parsing.inputs import environment
from swarmctl.cli.parsing.options import command_argument, pass_client


@click.command("exec", context_settings={"allow_interspersed_args": False})
@exec_options
@click.argument("task")
@command_argument
@exit_code_125()
@pass_client
def exec_(
    client: Client,
    task: str,
    argv: tuple[str, ...],
    env: tuple[str, ...],
    env_file: tuple[str, ...],
    workdir: str,
    user: str,
    interactive: bool,
    tty: bool,
) -> int:
    """Execute a command in a task on any node.

    TASK is SERVICE.SLOT, SERVICE.NODE, the ID of a task, or the name of a service with one task. If
    this command is interrupted, the command in the task and its children get SIGHUP.
    """
    if tty and interactive and not sys.stdin.isatty():
        raise InvalidArgumentError("the input is not a terminal: omit -t")
    rows, columns = terminal_size()
    first = local_pb2.StreamOpen(
        container=task,
        argv=argv,
        cwd=workdir,
        user=user,
        tty=tty,
        stdin_open=interactive,
        env=environment(env_file, env),
        rows=rows,
        columns=columns,
    )
    return run_remotely(client, client.exec.Run, first)


def run_remotely(client: Client, call: StreamCall, first: local_pb2.StreamOpen) -> int:
    """Connect this process to a command on any node, and return the command's exit code."""
    started = threading.Event()
    try:
        return run_stream(call, first, on_attached=started.set, remote=True)
    except grpc.RpcError as error:
        if not started.is_set():
            raise
        # Repeating the command may do harm.
        reason = str(translate_error(error, str(client.path))).removesuffix(RUN_AGAIN)
        raise UnavailableError(f"the result of the command is unknown: {reason}") from error
