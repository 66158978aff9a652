"""The commands ``swarm init``, ``join``, ``leave``, ``unlock`` and ``info``."""

from __future__ import annotations

import contextlib
import sys
import threading
from collections.abc import Iterator
from typing import Any, Final

import click

from swarm.api.docker.swarmkit import types_pb2
from swarm.api.overswarm.v1 import local_pb2
from swarm.client import Client
from swarm.contract import ENCRYPT_NETWORKS_LABEL
from swarm.docker.json_enums import LIFECYCLES
from swarm.errors import PreconditionError, SwarmError
from swarm.timing import LEAVE_CALL_TIMEOUT
from swarm.util.text import first_line
from swarmctl.cli.admin.settings import (
    LOG_CERT,
    SETTINGS,
    check_log_options,
    print_join_command,
    print_unlock_key,
    warn_of_max_snapshots,
)
from swarmctl.cli.parsing.options import (
    AVAILABILITY,
    add_options,
    flag,
    format_option,
    is_given,
    option,
    pass_client,
    repeatable,
)
from swarmctl.cli.printing.output import print_objects, print_warning
from swarmctl.cli.printing.progress import spinner

JOIN_TIMEOUT: Final = 600
UNLOCK_TIMEOUT: Final = 60

LEAVE_POLL: Final = 2.0
"""Seconds between two checks of what a leaving node is waiting for."""


_MASK: Final = click.IntRange(0, 29)
_ADDRESS: Final = "IP|INTERFACE[:PORT]"
NODE_OPTIONS: Final = (
    option(
        "--listen-addr",
        "Address that gossip and a manager listen on",
        default="0.0.0.0:2377",
        metavar=_ADDRESS,
    ),
    option(
        "--data-path-addr", "Address for the traffic between containers", metavar="IP|INTERFACE"
    ),
    option("--availability", "Availability of the node", type=AVAILABILITY, default="active"),
    option("--advertise-addr", "Address at which other nodes reach this one", metavar=_ADDRESS),
)
"""Address and availability options shared by ``init``, ``join`` and ``restore``."""

LOG_OPTIONS: Final = (
    LOG_CERT,
    option(
        "--log",
        "Keep the managers' state (the replicated log) in etcd instead of on their disks",
        metavar="etcd://HOST:PORT,.../PREFIX",
    ),
)
"""Options of ``init`` and ``restore`` that store the managers' state in etcd."""


def availability_value(text: str) -> types_pb2.NodeAvailability.ValueType:
    return types_pb2.NodeAvailability.Value(f"NODE_AVAILABILITY_{text.upper()}")


@click.command()
@add_options(NODE_OPTIONS)
@flag("--autolock", "Enable manager autolocking (requiring an unlock key after a restart)")
@option(
    "--data-path-port",
    "UDP port for the traffic between containers, 1024 to 49151 (default 4789);"
    " cannot be changed later",
    default=0,
    show_default=False,
    metavar="PORT",
)
@repeatable(
    "--default-addr-pool, default_addr_pools",
    "Address range for automatic subnets (default 10.0.0.0/8); cannot be changed later",
    "CIDR",
)
@option(
    "--default-addr-pool-mask-length",
    "Prefix length of automatic subnets (default 24); cannot be changed later",
    type=_MASK,
    default=0,
    show_default=False,
)
@flag("--encrypt-networks", "Encrypt the ingress network and, by default, every later network")
@flag("--force-new-cluster", "Recover from a lost quorum, with this node as the only manager")
@add_options(LOG_OPTIONS)
@add_options(option(name, text, type=kind, default=value) for name, text, kind, value in SETTINGS)
@pass_client
def init(client: Client, availability: str, data_path_port: int, **flags: Any) -> None:
    """Initialize a swarm.

    \b
    Example:
      swarm init --advertise-addr 192.0.2.10
    """  # noqa: D301
    if data_path_port and not 1024 <= data_path_port <= 49151:
        raise click.BadParameter(
            f"{data_path_port} is not between 1024 and 49151", param_hint="--data-path-port"
        )
    check_log_options(flags["log"], flags["log_cert"])
    warn_of_max_snapshots(flags["max_snapshots"])
    encrypt_networks = flags.pop("encrypt_networks")
    if encrypt_networks and flags["force_new_cluster"]:
        raise click.UsageError(
            "--force-new-cluster keeps the existing networks, so --encrypt-networks cannot encrypt"
            " them; run 'swarm update --encrypt-networks' afterwards to encrypt new networks"
        )
    # Send no defaults, because in a recovery they would replace the swarm's settings.
    given = {name: value for name, value in flags.items() if is_given(name)}
    request = local_pb2.InitRequest(
        availability=availability_value(availability),
        has_availability=is_given("availability"),
        data_path_port=data_path_port,
        cert_expiry_ns=given.pop("cert_expiry", 0),
        dispatcher_heartbeat_ns=given.pop("dispatcher_heartbeat", 0),
        **given,
    )
    if "task_history_limit" in given:
        # Set the limit in the spec too, where 0 can be distinguished from "unset".
        request.spec.orchestration.task_history_retention_limit = request.task_history_limit
    if encrypt_networks:
        request.spec.annotations.labels[ENCRYPT_NETWORKS_LABEL] = "true"
    with spinner("Initializing the swarm"):
        answer = client.local.Init(request, timeout=JOIN_TIMEOUT)
        cluster = client.cluster()
        address = manager_address(client)
    for warning in answer.warnings:
        print_warning(warning)
    click.echo(f"Swarm initialized: current node ({answer.node_id}) is now a manager.\n")
    print_join_command("worker", cluster.root_ca.join_tokens.worker, address)
    click.echo(
        "To add a manager to this swarm, run 'swarm join-token manager' and follow the"
        " instructions."
    )
    if answer.unlock_key:
        click.echo()
        print_unlock_key(answer.unlock_key)
    print_address_notes(client.info())


@click.command()
@click.argument("remote", metavar="HOST[:PORT]", nargs=-1, required=True)
@add_options(NODE_OPTIONS)
@option(
    "--token",
    "Token for entry into the swarm, or '-' to read it from standard input",
    required=True,
)
@pass_client
def join(client: Client, remote: tuple[str, ...], availability: str, **flags: Any) -> None:
    """Join a swarm as a worker or manager.

    On a manager, 'swarm join-token worker' prints the whole command.

    \b
    Example:
      swarm join --token SWMTKN-1-... 192.0.2.10:2377
    """  # noqa: D301
    if flags["token"] == "-":  # noqa: S105  # other users of the host can read command lines
        flags["token"] = first_line(sys.stdin.buffer, "the token on standard input")
    request = local_pb2.JoinRequest(
        remote_addrs=remote, availability=availability_value(availability), **flags
    )
    with spinner(f"Joining the swarm at {remote[0]}"):
        answer = client.local.Join(request, timeout=JOIN_TIMEOUT)
    role = "manager" if answer.manager else "worker"
    click.echo(f"This node joined a swarm as a {role}.")
    print_address_notes(answer.info)


def print_address_notes(node: local_pb2.InfoResponse) -> None:
    """Warn if the node cannot run tasks. Otherwise, report addresses assumed to be behind NAT.

    This helps users notice a mistyped address.
    """
    if node.problem:
        click.echo(
            f"Warning: no tasks are assigned to this node, because {node.problem}.", err=True
        )
        return
    pairs = {
        node.advertise_addr: node.local_advertise_addr,
        node.data_path_addr: node.local_data_path_addr,
    }
    for public, local in pairs.items():
        if local:
            click.echo(
                f"Note: {public} is not an address of this host; assuming 1:1 NAT to {local}.",
                err=True,
            )


@click.command()
@flag("-f, --force", "Force this node to leave the swarm, ignoring warnings")
@pass_client
def leave(client: Client, force: bool) -> None:
    """Leave the swarm."""
    with spinner("Leaving the swarm"), _printing_warnings(client):
        client.local.Leave(local_pb2.LeaveRequest(force=force), timeout=LEAVE_CALL_TIMEOUT)
    click.echo("Node left the swarm.")


@contextlib.contextmanager
def _printing_warnings(client: Client) -> Iterator[None]:
    """Print each of the node's warnings once, while a slow call runs in the block."""
    is_done = threading.Event()

    def follow() -> None:
        printed = set()
        while not is_done.wait(LEAVE_POLL):
            with contextlib.suppress(SwarmError):  # The call itself reports a daemon that fails.
                for warning in client.local.Info(
                    local_pb2.InfoRequest(), timeout=LEAVE_POLL
                ).warnings:
                    if warning.text not in printed:
                        printed.add(warning.text)
                        print_warning(warning.text)

    follower = threading.Thread(target=follow)
    follower.start()
    try:
        yield
    finally:
        is_done.set()
        follower.join()


def manager_address(client: Client) -> str:
    """Return the ``host:port`` address that other nodes use to join through this manager."""
    info = client.info()
    for peer in info.managers:
        if peer.node_id == info.node_id:
            return str(peer.addr)
    host = f"[{info.advertise_addr}]" if ":" in info.advertise_addr else info.advertise_addr
    return f"{host}:{info.listen_addr.rpartition(':')[2]}"


@click.command()
@pass_client
def unlock(client: Client) -> None:
    """Unlock this manager after a restart, if the swarm has autolock."""
    node = client.info()
    if node.lifecycle == local_pb2.NODE_LIFECYCLE_INACTIVE:
        raise PreconditionError("This node is not part of a swarm")
    # A manager in any other state may be starting. The daemon waits for it, and then decides.
    is_unlocked = node.lifecycle == local_pb2.NODE_LIFECYCLE_ACTIVE or not node.manager
    if is_unlocked and node.lifecycle != local_pb2.NODE_LIFECYCLE_LOCKED:
        raise PreconditionError("swarm is not locked")
    if sys.stdin.isatty():
        key = click.prompt("Please enter unlock key", hide_input=True, err=True)
    else:
        key = first_line(sys.stdin.buffer, "the unlock key on standard input")
    with spinner("Unlocking the manager"):
        client.local.Unlock(local_pb2.UnlockRequest(unlock_key=key), timeout=UNLOCK_TIMEOUT)


@click.command()
@format_option
@pass_client
def info(client: Client, form: str) -> None:
    """Display information about this node."""
    answer = client.info()
    for warning in answer.warnings:
        print_warning(f"{warning.text}: {warning.remedy}")
    fields = {
        "Version": answer.version,
        "Name": answer.hostname,
        "Swarm": LIFECYCLES.get(answer.lifecycle, "unknown"),
        "Error": answer.error,
        "NodeID": answer.node_id,
        "ClusterID": answer.cluster_id,
        "IsManager": answer.manager,
        "Log": answer.log,
        "ListenAddress": answer.listen_addr,
        "NodeAddress": answer.advertise_addr,
        "DataPathAddress": answer.data_path_addr,
        "LocalNodeAddress": answer.local_advertise_addr,
        "LocalDataPathAddress": answer.local_data_path_addr,
        "DataPathPort": answer.data_path_port,
        "FastPath": answer.fast_path,
        "Managers": [{"NodeID": peer.node_id, "Addr": peer.addr} for peer in answer.managers],
        "Containers": answer.containers_total,
        "ContainersRunning": answer.containers_running,
        "Networks": answer.networks,
    }
    if form not in {"", "table"}:
        print_objects([fields], form=form)
        return
    for name, value in fields.items():
        if name == "Managers":
            click.echo("Managers:" + "".join(f" {peer.addr}" for peer in answer.managers))
        elif value != "" and not (name == "DataPathPort" and not value):
            text = str(value).lower() if isinstance(value, bool) else value
            click.echo(f"{name}: {text}")
