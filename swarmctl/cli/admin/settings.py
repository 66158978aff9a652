"""The commands ``swarm join-token``, ``unlock-key`` and ``update``."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any, Final

import click

from swarm.contract import ENCRYPT_NETWORKS_LABEL, ETCD_CERTIFICATES, SCHEDULER_LABEL
from swarm.errors import PreconditionError, SwarmError
from swarmctl.cli.api import NODE_INFO, Api, path
from swarmctl.cli.parsing.options import DURATION, add_options, flag, option, pass_api, pass_client
from swarmctl.cli.printing.output import print_warning
from swarmctl.cli.printing.progress import spinner
from swarmctl.cli.retry import retry_if_changed
from swarmctl.cli.views import find_node
from swarmctl.warnings.raft_settings import ineffective_settings

MOVE_TIMEOUT: Final = 90
LOG_CERT: Final = option(
    "--log-cert",
    "Directory with ca.pem, cert.pem and key.pem for etcd",
    type=click.Path(exists=True, file_okay=False, resolve_path=True),
    metavar="DIR",
    default=None,
)
SETTINGS: Final = (
    ("--task-history-limit", "Number of tasks to keep in the history of each replica", int, 5),
    ("--snapshot-interval", "Number of log entries between Raft snapshots", int, 10_000),
    ("--max-snapshots", "Accepted for compatibility; managers keep one snapshot", int, 0),
    ("--dispatcher-heartbeat", "Interval between the heartbeats of a node", DURATION, "5s"),
    ("--cert-expiry", "Validity period for node certificates", DURATION, "2160h"),
)
"""Options shared by ``init`` and ``update``, as (name, help, type, default for ``init``)."""

_FIELDS: Final = (
    ("autolock", "EncryptionConfig", "AutoLockManagers"),
    ("cert_expiry", "CAConfig", "NodeCertExpiry"),
    ("dispatcher_heartbeat", "Dispatcher", "HeartbeatPeriod"),
    ("max_snapshots", "Raft", "KeepOldSnapshots"),
    ("snapshot_interval", "Raft", "SnapshotInterval"),
    ("task_history_limit", "Orchestration", "TaskHistoryRetentionLimit"),
)
"""The location of each option's value in the cluster spec, as (option, section, field)."""


def check_log_options(log: str | None, log_cert: str | None) -> None:
    """Reject ``--log-cert`` unless ``--log`` specifies an etcd cluster."""
    if log_cert and not (log or "").startswith("etcd://"):
        raise click.UsageError("--log-cert needs --log etcd://...")


def warn_of_max_snapshots(count: int | None) -> None:
    """Tell the user that ``--max-snapshots`` has no effect."""
    for warning in ineffective_settings({"KeepOldSnapshots": count}):
        click.echo(f"Warning: {warning}", err=True)


@click.command("join-token")
@click.argument("role", type=click.Choice(["worker", "manager"]))
@flag("-q, --quiet", "Only display token")
@flag("--rotate", "Rotate join token")
@pass_api
def join_token(api: Api, role: str, quiet: bool, rotate: bool) -> None:
    """Manage join tokens."""
    if rotate:
        _rotate(api, f"rotate{role.title()}Token")
    token = api.get("/swarm")["JoinTokens"][role.title()]
    if quiet:
        click.echo(token)
        return
    if rotate:
        click.echo(f"Successfully rotated {role} join token.\n")
    node = api.get(NODE_INFO)["Swarm"]
    print_join_command(role, token, find_node(api, node["NodeID"])["ManagerStatus"]["Addr"])
    for warning in node.get("Warnings") or ():
        print_warning(warning)


def print_join_command(role: str, token: str, address: str) -> None:
    click.echo(f"To add a {role} to this swarm, run the following command:\n")
    click.echo(f"    swarm join --token {token} {address}\n")


@click.command("unlock-key")
@flag("-q, --quiet", "Only display the key")
@flag("--rotate", "Rotate unlock key")
@pass_api
def unlock_key(api: Api, quiet: bool, rotate: bool) -> None:
    """Manage the unlock key."""
    if rotate:
        if not api.get("/swarm")["Spec"]["EncryptionConfig"]["AutoLockManagers"]:
            raise PreconditionError("cannot rotate because autolock is not turned on")
        _rotate(api, "rotateManagerUnlockKey")
        if not quiet:
            click.echo("Successfully rotated manager unlock key.\n")
    key = api.get("/swarm/unlockkey")["UnlockKey"]
    if not key:
        raise PreconditionError("no unlock key is set")
    if quiet:
        click.echo(key)
    else:
        print_unlock_key(key)


def print_unlock_key(key: str) -> None:
    click.echo(
        "To unlock a swarm manager after it restarts, run the `swarm unlock`\n"
        "command and provide the following key:\n\n"
        f"    {key}\n\n"
        "Remember to store this key in a password manager, since without it you\n"
        "will not be able to restart the manager."
    )


@click.command()
@option(
    "--autolock",
    "Lock managers when they restart (true|false)",
    type=bool,
    is_flag=False,
    flag_value=True,
)
@option(
    "--encrypt-networks",
    "Encrypt new overlay networks by default (true|false)",
    type=bool,
    is_flag=False,
    flag_value=True,
)
@LOG_CERT
@option(
    "--log",
    "Move the managers' state (the replicated log) to etcd, or back to their disks",
    metavar="etcd://HOST:PORT,.../PREFIX|raft",
    default=None,
)
@option("--scheduler", "Enable the built-in scheduler (true|false)", type=bool)
@add_options(option(name, text, type=kind) for name, text, kind, _ in SETTINGS)
@click.pass_context
def update(ctx: click.Context, /, log: str | None, log_cert: str | None, **flags: Any) -> None:
    """Change the settings of the swarm."""
    is_changed = any(value is not None for value in flags.values())
    if not is_changed and log is None and log_cert is None:
        click.echo(ctx.get_help())
        return
    check_log_options(log, log_cert)
    if log is not None:
        with spinner("Moving the managers' state"):
            _move_log(log, log_cert)
    new_key = _change(flags) if is_changed else ""
    warn_of_max_snapshots(flags["max_snapshots"])
    click.echo("Swarm updated.")
    if new_key:
        print_unlock_key(new_key)


@pass_api
@retry_if_changed
def _change(api: Api, flags: dict[str, Any]) -> str:
    """Update the cluster's settings. Return the unlock key if this has enabled autolock."""
    cluster = api.get("/swarm")
    was_locked = cluster["Spec"]["EncryptionConfig"]["AutoLockManagers"]
    for name, part, field in _FIELDS:
        if flags[name] is not None:
            cluster["Spec"][part][field] = flags[name]
    if flags["encrypt_networks"] is not None:
        cluster["Spec"]["Labels"][ENCRYPT_NETWORKS_LABEL] = str(flags["encrypt_networks"]).lower()
    if flags["scheduler"] is not None:
        cluster["Spec"]["Labels"].pop(SCHEDULER_LABEL, None)
        if not flags["scheduler"]:
            cluster["Spec"]["Labels"][SCHEDULER_LABEL] = "external"
    _update(api, cluster)
    if flags["autolock"] and not was_locked:
        return str(api.get("/swarm/unlockkey")["UnlockKey"])
    return ""


def _update(api: Api, cluster: dict[str, Any], **rotate: int) -> None:
    version = cluster["Version"]["Index"]
    api.call("POST", path("swarm", "update", version=version, **rotate), cluster["Spec"])


@retry_if_changed
def _rotate(api: Api, key: str) -> None:
    """Rotate a join token or the unlock key, as selected by the query parameter ``key``."""
    _update(api, api.get("/swarm"), **{key: 1})


@pass_client
def _move_log(client: Any, log: str, directory: str | None) -> None:
    """Move the managers' state between Raft and etcd, and wait until the move is complete."""
    from swarm.api.overswarm.v1 import log_pb2
    from swarm.util.files import read_texts

    certificates = read_texts(Path(directory), ETCD_CERTIFICATES) if directory else ()
    request = log_pb2.MoveLogRequest(log=log, certificates=certificates)
    deadline = time.monotonic() + MOVE_TIMEOUT
    started = False
    while True:
        try:
            if client.log.Move(request).done:
                return
            started = True
        except SwarmError as error:  # the managers are unavailable while they switch
            if not started or not error.retryable or time.monotonic() > deadline:
                raise
        time.sleep(0.2)
