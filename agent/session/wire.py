"""Validates and converts messages from a manager.

Every size is limited, because a manager is authenticated but may be faulty or another
implementation.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from ipaddress import ip_network
from typing import Final, NamedTuple

from agent.session.events import AssignmentsUpdate, File, FileKey, SessionUpdate
from swarm.api import codec
from swarm.api.docker.swarmkit import dispatcher_pb2
from swarm.api.overswarm.v1 import networks_pb2
from swarm.contract import CLONE_REFUSAL, DENIAL_KEY, RETRY_AFTER_KEY
from swarm.errors import Denial, WireError
from swarm.identity.certs import MAX_PEM
from swarm.model import Driver, EncryptionKey, Network, Node, Task, WeightedPeer
from swarm.presence import LiveTasks
from swarm.util.ip import IPNetwork

MAX_MANAGERS: Final = 64
MAX_KEYS: Final = 32
MAX_REMOVED: Final = 65_536
MAX_UNCONFIRMED: Final = 1 << 20
MAX_LISTED: Final = 65_536
MAX_ID: Final = 128
"""Maximum length of a session ID, task ID or sequence number. Real ones are 25 at most."""
MAX_ADDRESS: Final = 280
MAX_CHANGES: Final = 65_536
MAX_ATTACHMENTS: Final = 4096
MAX_NETWORKS: Final = 1 << 20

_SECONDS: Final = re.compile(r"[0-9]{1,6}(\.[0-9]{1,6})?", re.ASCII)


def retry_after_untrusted(metadata: Iterable[tuple[str, str | bytes]]) -> float | None:
    """Return a busy manager's retry delay in seconds, or None if it sent no valid one."""
    for key, value in metadata:
        if key == RETRY_AFTER_KEY and _SECONDS.fullmatch(str(value)):
            return float(value)
    return None


def denial_untrusted(
    metadata: Iterable[tuple[str, str | bytes]], text: str, node_id: str
) -> Denial | None:
    """Return why a manager has refused this node, given a call's trailers and its error."""
    for key, value in metadata:
        if key == DENIAL_KEY:
            return next((denial for denial in Denial if denial == value), None)
    if f"node {node_id} was removed from swarm" in text:  # Docker's managers send only words.
        return Denial.REMOVED_NODE
    # Compatibility with 0.13: so do its managers.
    if text.startswith(CLONE_REFUSAL):
        return Denial.CLONE
    return {
        f"node {node_id} was removed from this cluster": Denial.REMOVED_NODE,
        f"node {node_id} not found": Denial.UNKNOWN_NODE,
    }.get(text)


def session_untrusted(message: dispatcher_pb2.SessionMessage) -> SessionUpdate:
    """Convert a message of the Session stream.

    Raises:
        WireError: a limit is exceeded, the session id is missing, or an enum value is unknown.
    """
    session_id = _check_length("session id", message.session_id, MAX_ID)
    if not session_id:
        raise WireError("the manager sent no session id")
    _check_count("managers", len(message.managers), MAX_MANAGERS)
    _check_count("keys", len(message.network_bootstrap_keys), MAX_KEYS)
    if len(message.root_ca) > MAX_PEM:
        raise WireError(f"the root certificate is larger than {MAX_PEM} bytes")
    _check_count("removed nodes", len(message.removed_addresses), MAX_REMOVED)
    _check_count("unconfirmed services", len(message.unconfirmed_services), MAX_UNCONFIRMED)
    _check_count("listed nodes", len(message.listed_addresses), MAX_LISTED)
    _check_count("live tasks", len(message.live_tasks), MAX_LISTED)
    node = None
    if message.HasField("node"):
        _check_count("attachments", len(message.node.attachments), MAX_ATTACHMENTS)
        node = codec.decode(Node, message.node)
    managers = tuple(codec.decode(WeightedPeer, peer) for peer in message.managers)
    for entry in managers:
        _check_length("manager address", entry.peer.addr, MAX_ADDRESS)
        _check_length("manager id", entry.peer.node_id, MAX_ID)
    return SessionUpdate(
        session_id=session_id,
        node=node,
        managers=tuple(entry for entry in managers if entry.peer.addr),
        keys=tuple(codec.decode(EncryptionKey, key) for key in message.network_bootstrap_keys),
        root_ca=message.root_ca,
        removed_addresses=tuple(message.removed_addresses),
        unconfirmed_services=frozenset(message.unconfirmed_services),
        live_tasks=LiveTasks(
            addresses=frozenset(message.listed_addresses), task_ids=frozenset(message.live_tasks)
        ),
    )


def assignments_untrusted(message: dispatcher_pb2.AssignmentsMessage) -> AssignmentsUpdate:
    """Convert a message of the Assignments stream; volumes are ignored.

    Raises:
        WireError: a limit is exceeded, a task has no id, or an enum value is unknown.
    """
    _check_count("changes", len(message.changes), MAX_CHANGES)
    if message.type not in {
        dispatcher_pb2.AssignmentsMessage.COMPLETE,
        dispatcher_pb2.AssignmentsMessage.INCREMENTAL,
    }:
        raise WireError(f"{message.type} is not a type of assignments message")
    tasks: dict[str, Task | None] = {}
    files: dict[FileKey, File | None] = {}
    for change in message.changes:
        kind = change.assignment.WhichOneof("item")
        if kind not in {"task", "secret", "config"}:
            continue
        item = getattr(change.assignment, kind)
        item_id = _check_length(f"{kind} id", item.id, MAX_ID)
        is_removed = change.action == dispatcher_pb2.AssignmentChange.REMOVE
        if kind != "task":
            driver = Driver(name=item.spec.templating.name) if item.spec.templating.name else None
            files[kind, item_id] = None if is_removed else File(item.spec.data, driver)
        elif item_id:
            tasks[item_id] = None if is_removed else codec.decode(Task, item)
        else:
            raise WireError("an assigned task has no id")
    return AssignmentsUpdate(
        complete=message.type == dispatcher_pb2.AssignmentsMessage.COMPLETE,
        applies_to=_check_length("sequence number", message.applies_to, MAX_ID),
        results_in=_check_length("sequence number", message.results_in, MAX_ID),
        tasks=tasks,
        files=files,
    )


def networks_untrusted(message: networks_pb2.WatchNetworksResponse) -> tuple[Network, ...]:
    """Convert a list of networks.

    Raises:
        WireError: there are too many, or one is malformed.
    """
    _check_count("networks", len(message.networks), MAX_NETWORKS)
    return tuple(codec.decode(Network, network) for network in message.networks)


class SwarmSubnets(NamedTuple):
    """The subnets of all overlay networks, and the address pools."""

    used: tuple[IPNetwork, ...] = ()
    pools: tuple[IPNetwork, ...] = ()


def subnets_untrusted(message: networks_pb2.WatchNetworksResponse) -> SwarmSubnets:
    """Convert the subnets that accompany a list of networks.

    Raises:
        WireError: there are too many, or one is malformed.
    """
    _check_count("subnets", len(message.subnets) + len(message.pools), MAX_NETWORKS)
    try:
        used = tuple(map(ip_network, message.subnets))
        return SwarmSubnets(used, tuple(map(ip_network, message.pools)))
    except ValueError as error:
        raise WireError("the manager sent a malformed subnet") from error


def _check_count(what: str, count: int, limit: int) -> None:
    if count > limit:
        raise WireError(f"the manager sent {count} {what}, at most {limit} are accepted")


def _check_length(what: str, text: str, limit: int) -> str:
    if len(text) > limit:
        raise WireError(f"the manager sent a {what} of {len(text)} characters")
    return text
