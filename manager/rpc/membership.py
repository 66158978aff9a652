"""The RaftMembership API, through which managers join and leave the manager group.

Docker's managers are rejected, because they use another replication protocol.

Source: SwarmKit ``api/raft.proto`` and ``manager/state/raft/raft.go``.
"""

from __future__ import annotations

import asyncio
import ipaddress
import secrets
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final

import structlog

from manager.cluster.nodes import TOO_MANY_MANAGERS, check_quorum_without
from manager.raft import (
    MAX_TEXT_BYTES,
    MAX_VOTERS,
    ConfChangeRejectedError,
    ConfChangeRejection,
)
from manager.replication import Log, LogMember, NotLeaderError
from manager.rpc.access import Caller
from manager.rpc.health import RAFT
from manager.rpc.log_access import check_not_moving
from manager.rpc.requests import StoreClient, retry_quorum_check
from swarm.api.docker.swarmkit import membership_pb2 as pb
from swarm.api.docker.swarmkit import types_pb2
from swarm.errors import (
    InvalidArgumentError,
    NotFoundError,
    PermissionDeniedError,
    PreconditionError,
    SwarmError,
)
from swarm.model import ManagerStatus, NodeRole
from swarm.net.sockets import join_address, split_target

RAFT_ID_KEY: Final = "overswarm-raft"
"""Metadata key that identifies the member in a Join call.

The value is :data:`NEW_MEMBER`, or the hexadecimal Raft ID of a member whose address changed.
"""

NEW_MEMBER: Final = "new"

CHANGE_SECONDS: Final = 5.0
"""Maximum time that a membership change waits for the previous one, in seconds."""

LAST_MANAGER_LEAVES: Final = (
    "You are attempting to leave the swarm on a node that is participating as a manager. "
    "Removing the last manager erases all current state of the swarm. "
    "Use `--force` to ignore this message."
)

_TEMPORARY: Final = frozenset({ConfChangeRejection.PENDING, ConfChangeRejection.TERM_NOT_STARTED})

log = structlog.get_logger(__name__)


class RaftMembership:
    """Adds and removes managers (``docker.swarmkit.v1.RaftMembership``)."""

    def __init__(
        self,
        client: StoreClient,
        replication: Log,
        managers: Callable[[], Mapping[str, ManagerStatus]],
        check_health: Callable[[str, str], Awaitable[None]],
        log_changes: asyncio.Lock,
    ) -> None:
        self._client = client
        self._replication = replication
        self._managers = managers
        self._check_health = check_health
        self._log_changes = log_changes

    async def Join(self, request: pb.JoinRequest, caller: Caller) -> pb.JoinResponse:
        """Add a manager to the group, or record its new address."""
        node_id = caller.node_id
        addr = _address_untrusted(request.addr, caller.address)
        raft_id = _raft_id_untrusted(caller.metadata)
        view = await self._client.read()
        node = view.nodes.get(node_id)
        if node is None or NodeRole.WORKER in {node.role, node.spec.desired_role}:
            raise PermissionDeniedError(f"node {node_id} is not a manager")
        caller.check_release()
        if raft_id is not None:
            await self._update_address(raft_id, node_id, addr, caller.address)
            return self._join_response(raft_id)
        async with self._log_changes:
            return await self._add(node_id, addr, caller.address)

    async def _add(self, node_id: str, addr: str, source: str) -> pb.JoinResponse:
        """Add a new manager to the group.

        This fails while the managers move to another log, because the new one would be left behind.
        """
        check_not_moving(await self._client.read())
        members = self._replication.status.members.values()
        former = [member for member in members if member.node_id == node_id]
        if len(members) - len(former) >= MAX_VOTERS:
            raise PreconditionError(TOO_MANY_MANAGERS)
        await self._check_reachable(addr, RAFT, source)
        for member in former:
            # The node has lost its state, including the entries that it acknowledged as this
            # member.
            await self._change_members(partial(self._replication.remove, member.raft_id))
        raft_id = secrets.randbelow(2**63 - 1) + 1
        await self._change_members(
            lambda: self._replication.add_member(raft_id=raft_id, node_id=node_id, addr=addr)
        )
        log.info("manager.joined", node=node_id, addr=addr, raft_id=f"{raft_id:x}")
        return self._join_response(raft_id)

    async def Leave(self, request: pb.LeaveRequest, caller: Caller) -> pb.LeaveResponse:
        """Remove the calling manager from the group; a leader transfers its leadership first."""
        member = self._leaving_member(request.node.raft_id, caller.node_id)
        if member is None:
            return pb.LeaveResponse()

        async def check_quorum() -> None:
            check_quorum_without(
                caller.node_id, self._managers(), self._replication.quorum, LAST_MANAGER_LEAVES
            )

        await retry_quorum_check(check_quorum)
        if member.raft_id == self._replication.status.id:
            await self._replication.transfer_leadership()
            raise NotLeaderError  # the call is then forwarded to the new leader
        await self._change_members(lambda: self._replication.remove(member.raft_id))
        log.info("manager.left", node=caller.node_id)
        return pb.LeaveResponse()

    def _leaving_member(self, raft_id: int, node_id: str) -> LogMember | None:
        """Return the caller's member record, or None if it has already left the group."""
        members = self._replication.status.members
        for member in members.values():
            if member.node_id == node_id and raft_id in {0, member.raft_id}:
                return member
        if raft_id in members:
            raise PermissionDeniedError(f"node {node_id} is not manager {raft_id:x}")
        return None

    async def _update_address(self, raft_id: int, node_id: str, addr: str, source: str) -> None:
        member = self._replication.status.members.get(raft_id)
        if member is None or member.node_id != node_id:
            raise NotFoundError(f"node {node_id} is not manager {raft_id:x} of this swarm")
        if member.addr != addr:
            # Check only the process. Its Raft service is not ready until the leader has the new
            # address.
            await self._check_reachable(addr, "", source)
            await self._change_members(
                lambda: self._replication.update_member(raft_id=raft_id, addr=addr)
            )
            log.info("manager.address_changed", node=node_id, addr=addr, previous=member.addr)

    async def _check_reachable(self, addr: str, service: str, source: str) -> None:
        try:
            await self._check_health(addr, service)
        except SwarmError as error:
            text = f"the leader of the swarm cannot reach the new manager at {addr}: {error}"
            host, _ = split_target(addr)
            if source != host:
                text += (
                    f". Its connections come from {source}: if that is 1:1 NAT, "
                    f"use --advertise-addr {source}; "
                    "behind other NAT, connect the nodes through a VPN"
                )
            raise PreconditionError(text) from error

    async def _change_members(self, change: Callable[[], Awaitable[None]]) -> None:
        """Change the membership as soon as the previous change is complete."""
        now = asyncio.get_running_loop().time
        deadline = now() + CHANGE_SECONDS
        while True:
            try:
                return await change()
            except ConfChangeRejectedError as error:
                if error.reason not in _TEMPORARY or now() > deadline:
                    raise
            await asyncio.sleep(0.05)

    def _join_response(self, raft_id: int) -> pb.JoinResponse:
        status = self._replication.status
        response = pb.JoinResponse(raft_id=raft_id)
        for member in status.members.values():
            response.members.add(
                raft_id=member.raft_id,
                node_id=member.node_id,
                addr=member.addr,
                status=types_pb2.RaftMemberStatus(
                    leader=member.raft_id == status.leader_id,
                    reachability=types_pb2.RAFT_MEMBER_REACHABILITY_REACHABLE,
                ),
            )
        return response


def _address_untrusted(addr: str, caller_address: str) -> str:
    """Validate and return a joining manager's address.

    An unspecified host, such as 0.0.0.0, is replaced by the address that the call came from.
    """
    if len(addr) > MAX_TEXT_BYTES // 4:
        raise InvalidArgumentError("the manager's address is too long")
    host, port = split_target(addr)
    try:
        address = ipaddress.ip_address(host)
    except ValueError as error:
        raise InvalidArgumentError(f"{addr!r} is not an address and a port") from error
    return join_address(caller_address if address.is_unspecified else str(address), port)


def _raft_id_untrusted(metadata: Mapping[str, str | bytes]) -> int | None:
    """Return the Raft ID in a Join call's metadata, or None for a new member."""
    value = metadata.get(RAFT_ID_KEY)
    if value is None:
        raise PreconditionError(
            "Docker engines do not support the replication protocol of this swarm's managers: "
            "join with the worker token"
        )
    if value == NEW_MEMBER:
        return None
    try:
        return int(str(value)[:16], 16)
    except ValueError as error:
        raise InvalidArgumentError("the manager sent an invalid raft id") from error
