"""The ``swarm node wait`` command, which waits for a healthy node during rolling maintenance."""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import BinaryIO, Final

import click

from swarm.api.overswarm.v1 import local_pb2
from swarm.client import Client
from swarm.errors import DeadlineError, PreconditionError, SwarmError
from swarm.model import Node, NodeRole, NodeState, Reachability
from swarm.util.text import first_line
from swarmctl.cli.admin.cluster import UNLOCK_TIMEOUT
from swarmctl.cli.parsing.options import option, pass_client

POLL_SECONDS: Final = 0.5


@click.command()
@option(
    "--role", "Also wait until the node has this role", type=click.Choice(["worker", "manager"])
)
@option("--timeout", "Seconds to wait", type=click.IntRange(0), default=300, metavar="SECONDS")
@option(
    "--unlock-key-file, key_file",
    "If the manager is locked, unlock it with the key in this file, or '-'",
    type=click.File("rb"),
    default=None,
    show_default=False,
)
@pass_client
def wait(client: Client, role: str | None, timeout: int, key_file: BinaryIO | None) -> None:
    """Wait until this node is healthy.

    Its daemon is connected to the swarm and reports no error. On a manager, all managers are
    reachable too, so the next one may restart.
    """
    deadline = time.monotonic() + timeout
    while True:
        try:
            info = client.info()
        except SwarmError as error:
            if not error.retryable:
                raise
            problem = str(error)
        else:
            if info.lifecycle == local_pb2.NODE_LIFECYCLE_LOCKED:
                _unlock(client, key_file)
                key_file = None
                continue
            problem = _problem(client, info, role)
        if not problem:
            click.echo("This node is healthy.")
            return
        if time.monotonic() >= deadline:
            raise DeadlineError(
                f"this node is not healthy after {timeout} s ({problem}): see 'swarm doctor'"
            )
        time.sleep(POLL_SECONDS)


def absent_managers(nodes: Iterable[Node]) -> list[str]:
    """Return the sorted names of the manager nodes that are not ready or not reachable."""
    names = []
    for node in nodes:
        if node.spec.desired_role is not NodeRole.MANAGER:
            continue
        manager = node.manager_status
        is_reachable = manager is not None and manager.reachability is Reachability.REACHABLE
        if node.status.state is not NodeState.READY or not is_reachable:
            if node.description:
                names.append(node.description.hostname)
            else:
                names.append(node.id)
    return sorted(names)


def _unlock(client: Client, key_file: BinaryIO | None) -> None:
    if key_file is None:
        raise PreconditionError("this manager is locked: give its key with --unlock-key-file")
    key = first_line(key_file, f"the unlock key file {key_file.name}")
    client.local.Unlock(local_pb2.UnlockRequest(unlock_key=key), timeout=UNLOCK_TIMEOUT)


def _problem(client: Client, info: local_pb2.InfoResponse, role: str | None) -> str:
    """Return the reason why the node is not healthy, or "" if it is."""
    if info.error:
        return info.error
    if info.lifecycle == local_pb2.NODE_LIFECYCLE_INACTIVE:
        return "it is not part of a swarm"
    if info.lifecycle != local_pb2.NODE_LIFECYCLE_ACTIVE:
        return "it is not connected to a manager"
    if role and info.manager != (role == "manager"):
        return f"it is not a {role}"
    try:
        absent = absent_managers(client.nodes()) if info.manager else []
    except SwarmError as error:
        return str(error)
    return f"these managers are not ready: {', '.join(absent)}" if absent else ""
