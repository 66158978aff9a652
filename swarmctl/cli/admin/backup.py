"""The ``swarm backup`` and ``swarm restore`` commands."""

from __future__ import annotations

import sys
import warnings
from collections.abc import Sequence
from getpass import GetPassWarning
from typing import Any, Final

import click

from swarm.api.overswarm.v1 import backup_pb2, local_pb2
from swarm.client import Client
from swarm.errors import HostError, InvalidArgumentError, PreconditionError
from swarm.reports.restore import is_lost, reconnect_command, replace_command
from swarm.util.durations import SECOND
from swarm.util.text import first_line
from swarmctl.cli.admin.cluster import (
    JOIN_TIMEOUT,
    LOG_OPTIONS,
    NODE_OPTIONS,
    availability_value,
    manager_address,
)
from swarmctl.cli.admin.node_replace import tied_to
from swarmctl.cli.admin.settings import check_log_options
from swarmctl.cli.parsing.options import add_options, flag, option, pass_client
from swarmctl.cli.parsing.output_file import OUTPUT_FILE, OutputFile
from swarmctl.cli.printing.output import print_properties, printable, rfc3339
from swarmctl.cli.printing.progress import spinner

BACKUP_TIMEOUT: Final = 120

_MAX_FILE: Final = 1 << 30
"""Maximum size of a backup file in bytes: twice the size of the largest snapshot."""

_NEXT_STEPS: Final = """\
Workers reconnect within a minute:
see 'swarm node ls'. On a node that does not, such as a former manager, run:

    {reconnect}

Some nodes must leave and join again: Docker engines (unless this host has a
former manager's address), nodes that joined after the backup, and all nodes if
the root certificate was rotated after it. Run 'swarm leave --force' or
'docker swarm leave' there, and then the output of 'swarm join-token worker'.

Remove nodes that are gone with 'swarm node rm --force NODE', so that their
tasks are replaced at once. To add a manager, run 'swarm node promote NODE'."""

_WAITING: Final = """
Some services wait for the nodes that had their data. This host counts as a new
node. For each node that will not return, restore its volumes and directories
on a successor, and run the command below. Then run 'swarm deploy' in each
project, because the backup has no images.
"""

_PASSPHRASE_FILE: Final = option(
    "--passphrase-file",
    "File with the passphrase, for scripts (default: ask for it)",
    type=click.File("rb"),
    default=None,
    show_default=False,
)


@click.command()
@click.argument("file", type=OUTPUT_FILE)
@_PASSPHRASE_FILE
@pass_client
def backup(client: Client, file: OutputFile, passphrase_file: Any) -> None:
    """Write the state of the swarm to FILE, encrypted with a passphrase.

    It contains networks, services, secrets, configs, tokens, keys and the root CA, but no volumes
    or images. Everything keeps running. Run this on a manager, and 'swarm restore' on a new host if
    all managers are lost. With '-' as FILE, the backup goes to standard output.

    \b
    Example:
      swarm backup --passphrase-file /root/passphrase swarm.backup
    """  # noqa: D301
    passphrase = _passphrase(passphrase_file, confirm=True)
    with spinner("Backing up the swarm"):
        answer = client.local.Backup(
            local_pb2.BackupRequest(passphrase=passphrase), timeout=BACKUP_TIMEOUT
        )
        file.write(answer.backup)
    if file.descriptor is None:  # Otherwise, this text could end up in the backup.
        size = len(answer.backup) / 1000
        click.echo(f"Wrote {size:.0f} kB to {file.name}. Keep the passphrase elsewhere.")


@click.command()
@click.argument("file", type=click.Path(dir_okay=False, allow_dash=True))
@flag("--dry-run", "Only test the backup and show what it holds; contact nobody and run nothing")
@add_options(NODE_OPTIONS)
@add_options(LOG_OPTIONS)
@_PASSPHRASE_FILE
@pass_client
def restore(
    client: Client,
    file: str,
    passphrase_file: Any,
    availability: str,
    *,
    dry_run: bool,
    **flags: Any,
) -> None:
    """Restore a swarm from a backup, with this host as its only manager.

    This is for the loss of all managers, and is refused while the swarm is still running. The
    workers in the backup reconnect on their own, and the output says what to do with all other
    nodes. With '-' as FILE, the backup comes from standard input.

    To practise, use --dry-run, which is safe on any host.
    """
    check_log_options(flags["log"], flags["log_cert"])
    if file == "-" and passphrase_file is not None and passphrase_file.fileno() == 0:
        raise InvalidArgumentError("the backup and the passphrase cannot both be standard input")
    data = _read(file)
    passphrase = _passphrase(passphrase_file, confirm=False)
    if dry_run:
        trial = local_pb2.TryRestoreRequest(backup=data, passphrase=passphrase)
        with spinner("Testing the backup"):
            contents = client.local.TryRestore(trial, timeout=JOIN_TIMEOUT).contents
        _print_contents(contents)
        return
    request = local_pb2.RestoreRequest(
        backup=data,
        passphrase=passphrase,
        availability=availability_value(availability),
        **flags,
    )
    with spinner("Restoring the swarm"):
        answer = client.local.Restore(request, timeout=JOIN_TIMEOUT)
        networks = client.networks()
        services = client.services()
        nodes = client.nodes()
        homes = client.cluster().slot_homes
        address = manager_address(client)
    click.echo(
        f"Swarm restored: current node ({answer.node_id}) is now its manager.\n\n"
        f"It has {len(networks)} networks, {len(services)} services and {len(nodes)} nodes. "
        + _NEXT_STEPS.format(reconnect=reconnect_command(address))
    )
    waiting = [node for node in nodes if is_lost(node) and tied_to(node.id, services, homes)]
    if waiting:
        click.echo(_WAITING)
    hostname = client.info().hostname
    for node in waiting:
        command = replace_command(node.id, "self" if node.hostname == hostname else "")
        click.echo(printable(f"    {command}  # for {node.hostname}"))


def _print_contents(contents: backup_pb2.BackupContents) -> None:
    def nodes(*, managers: bool) -> str:
        return _listing(sorted(it.name for it in contents.nodes if it.is_manager is managers))

    click.echo("The backup can be restored. Nothing was changed.\n")
    created_at = contents.created_at // SECOND * SECOND
    needs_key = "on; keep the unlock key from the time of the backup"
    print_properties(
        (
            ("Swarm", contents.cluster_id),
            ("Created", rfc3339(created_at) if created_at else ""),
            ("Autolock", needs_key if contents.autolock else "off"),
            ("Managers", nodes(managers=True)),
            ("Workers", nodes(managers=False)),
            ("Networks", _listing(contents.networks)),
            ("Services", _listing(contents.services)),
            ("Secrets", _listing(contents.secrets)),
            ("Configs", _listing(contents.configs)),
        )
    )
    click.echo("\nIt has no volumes and no images: back those up separately.")


def _listing(names: Sequence[str]) -> str:
    return ", ".join(names) or "none"


def _read(file: str) -> bytes:
    if file == "-" and (sys.stdin is None or sys.stdin.isatty()):
        raise InvalidArgumentError("redirect standard input from the backup, or name its file")
    try:
        with click.open_file(file, "rb") as opened:  # it may be a pipe
            data = bytearray()
            while len(data) < _MAX_FILE:
                chunk = opened.read(1 << 20)
                if not chunk:
                    break
                data += chunk
    except OSError as error:
        raise HostError(f"cannot read {file}: {error.strerror}") from error
    if len(data) >= _MAX_FILE:
        raise InvalidArgumentError(f"{file} is too large for a backup")
    return bytes(data)


def _passphrase(file: Any, *, confirm: bool) -> str:
    if file is not None:
        return first_line(file, f"the passphrase file {file.name}")
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("error", GetPassWarning)  # never echo the passphrase
            return str(
                click.prompt("Passphrase", hide_input=True, confirmation_prompt=confirm, err=True)
            )
    except GetPassWarning as warning:
        raise PreconditionError(
            "there is no terminal to ask for the passphrase: use --passphrase-file"
        ) from warning
