"""Membership, liveness and leader election for managers whose log is in etcd.

Every manager holds a lease. The leader key is bound to the leader's lease and expires with it. Two
managers can still briefly both act as the leader. That is safe, because every write carries a term,
and etcd accepts only the latest.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Final

import structlog

from manager.etcd.client import EtcdClient, EtcdRefusedError, EtcdUnavailableError
from manager.etcd.layout import Control, Layout, Leadership
from manager.replication import NotLeaderError, RemovedError
from swarm.api.overswarm.etcd import rpc_pb2 as pb
from swarm.errors import PreconditionError, SwarmError, UnavailableError

LEASE_SECONDS: Final = 2
"""TTL of a manager's etcd lease, in seconds. This is etcd's minimum with default settings."""

RENEW_SECONDS: Final = 0.5
CALL_SECONDS: Final = 1.0
"""Seconds to retry a call to etcd before an outage is recorded. Attempts continue after that."""

SILENCE_SECONDS: Final = 4.0
"""Seconds without a response from etcd after which this manager reports having no leader.

A new leader among etcd's members needs up to 2.5 s. If the manager gave up at the end of its lease,
every such change would also interrupt the sessions of all nodes.
"""

REMOVED_SECONDS: Final = 0.3
"""Seconds that a removed manager keeps running, so that pending calls get responses."""

GUARD_SECONDS: Final = 0.5

WORKS: Final = "All networks and containers continue to work; only changes have to wait."

log = structlog.get_logger(__name__)


class Group:
    """Tracks the managers, and takes over leadership if there is no leader.

    Args:
        client: the etcd client.
        layout: the swarm's key layout.
        raft_id: this manager's Raft ID.
        catch_up: applies everything that was committed; called before this manager leads.
        has_ended: watches the manager at an address. Returns whether its process ended after it had
            answered.
        changed: called when the status has changed.

    Attributes:
        control: the control keys as last read from etcd.
        term: the term in which this manager leads, or None.
        trouble: why etcd is currently unavailable, or empty if it is available.
    """

    def __init__(
        self,
        client: EtcdClient,
        layout: Layout,
        raft_id: int,
        *,
        catch_up: Callable[[], Awaitable[object]],
        has_ended: Callable[[str], Awaitable[bool]],
        changed: Callable[[], None],
    ) -> None:
        self.control = Control()
        self.term: int | None = None
        self.trouble = ""
        self._client = client
        self._layout = layout
        self._raft_id = raft_id
        self._catch_up = catch_up
        self._has_ended = has_ended
        self._changed = changed
        self._lease: int | None = None
        self._heard = 0.0
        """The event loop time at which the last successful call to etcd was sent."""
        self._wanted = asyncio.Event()
        self._gone: int | None = None
        """The term of a leader whose process is known to have exited, or None."""
        self._guard: asyncio.Task[None] | None = None

    async def run(self) -> None:
        """Hold a lease and track the leader until cancelled or removed (RemovedError)."""
        self._heard = asyncio.get_running_loop().time()
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._hold_lease())
                tasks.create_task(self._observe(tasks))
        finally:
            self.term = None

    async def leave(self) -> None:
        """Revoke this manager's lease, so that another manager can take over immediately."""
        if self._lease is not None:
            try:
                await self._client.revoke(self._lease, CALL_SECONDS)
            except SwarmError as error:
                log.info("lease.not_returned", detail=str(error))

    def refresh(self) -> None:
        """Schedule a reread of the leader and membership keys in etcd."""
        self._wanted.set()

    @property
    def leader_id(self) -> int | None:
        """The leader's Raft ID, or None if there is no leader or etcd is unreachable."""
        leader = self.control.leader
        if leader is None or self._is_silent:
            return None
        if leader.raft_id == self._raft_id and not self.term:
            return None
        return leader.raft_id

    @property
    def _is_silent(self) -> bool:
        return asyncio.get_running_loop().time() - self._heard > SILENCE_SECONDS

    # The lease

    async def _hold_lease(self) -> None:
        now = asyncio.get_running_loop().time
        while True:
            sent = now()
            try:
                if self._lease is None:
                    lease, _ = await self._client.grant(LEASE_SECONDS, CALL_SECONDS)
                    request = self._layout.put_alive(self._raft_id, lease)
                    await self._client.transact(request, CALL_SECONDS)
                    self._lease = lease
                elif not await self._client.renew(self._lease, CALL_SECONDS):
                    log.warning("lease.expired")
                    self._lease = None
                    continue
            except (EtcdUnavailableError, EtcdRefusedError) as error:
                self._record_outage(error)
            else:
                self._heard = sent
            self.refresh()  # Poll, because etcd's watches can miss deletions (etcd#18089).
            await asyncio.sleep(RENEW_SECONDS)

    def _record_outage(self, error: SwarmError) -> None:
        """Record that etcd is unavailable, and step down if the outage has lasted too long."""
        if not self.trouble:
            log.warning("etcd.unavailable", detail=str(error))
        self.trouble = str(error)
        if self._is_silent:
            self.term = None
        self._changed()

    # The leader

    async def _observe(self, tasks: asyncio.TaskGroup) -> None:
        """Reread the leader and membership keys on demand, and take over if there is no leader."""
        while True:
            await self._wanted.wait()
            self._wanted.clear()
            try:
                control = await self._read()
                if self._may_lead(control):
                    previous = 0 if control.leader is None else control.leader.term
                    request = self._layout.lead(self._raft_id, self._lease or 0, previous)
                    await self._client.transact(request, CALL_SECONDS)
                    control = await self._read()
                await self._accept(control, tasks)
            except (EtcdUnavailableError, EtcdRefusedError, UnavailableError) as error:
                self._record_outage(error)
                continue
            if self.trouble:
                log.info("etcd.available")
                self.trouble = ""
            self._changed()

    async def _read(self) -> Control:
        sent = asyncio.get_running_loop().time()
        response = await self._client.transact(self._layout.control(), CALL_SECONDS)
        control = self._layout.parse_control(response)
        if not control.members:
            raise UnavailableError(
                f"etcd has lost the log of this swarm ({self._layout.root.decode()}): restore etcd"
                " from a backup"
            )
        self._heard = max(self._heard, sent)
        return control

    def _may_lead(self, control: Control) -> bool:
        leader = control.leader
        if self._lease is None or self._raft_id not in control.members:
            return False
        if leader is None or leader.raft_id not in control.members:
            return True
        # An earlier process of this manager had another lease.
        own = leader.raft_id == self._raft_id and leader.lease != self._lease
        return own or leader.term == self._gone

    async def _accept(self, control: Control, tasks: asyncio.TaskGroup) -> None:
        if self._raft_id not in control.members:
            self.control = control
            self.term = None
            self._changed()
            await asyncio.sleep(REMOVED_SECONDS)
            raise RemovedError("This manager was removed from the group of managers.")
        leader = control.leader
        leads = (
            leader is not None and leader.raft_id == self._raft_id and leader.lease == self._lease
        )
        if leader != self.control.leader:
            remote_leader = None if leads else leader
            self._guard_leader(remote_leader, control, tasks)
        term = leader.term if leads and leader is not None else None
        if term is not None and term != self.term:
            # Nobody else can append any more, so this is the end of the earlier leaders' entries.
            await self._catch_up()
            log.info("leader.elected", term=term)
        self.control = control
        self.term = term

    def _guard_leader(
        self, leader: Leadership | None, control: Control, tasks: asyncio.TaskGroup
    ) -> None:
        """Monitor the leader's process, to detect its exit long before its lease expires."""
        if self._guard is not None:
            self._guard.cancel()
            self._guard = None
        member = None if leader is None else control.members.get(leader.raft_id)
        if leader is not None and member is not None:
            self._guard = tasks.create_task(self._await_end(leader.term, member.addr))

    async def _await_end(self, term: int, addr: str) -> None:
        while not await self._has_ended(addr):  # noqa: ASYNC110  # The call itself waits.
            await asyncio.sleep(GUARD_SECONDS)
        log.info("leader.ended", addr=addr)
        self._gone = term
        self.refresh()

    # Changes by the leader

    def require_term(self) -> int:
        """Return the term in which this manager leads, or raise NotLeaderError."""
        if self.term is None:
            leader = self.leader_id
            member = self.control.members.get(leader or 0)
            leader_addr = member.addr if member else None
            raise NotLeaderError(leader, leader_addr)
        return self.term

    async def change(self, change: pb.RequestOp) -> None:
        """Apply a membership change in etcd, or raise NotLeaderError."""
        request = self._layout.as_leader(self.require_term(), change)
        if not (await self._client.transact(request, SILENCE_SECONDS)).succeeded:
            raise NotLeaderError
        self.control = replace(self.control, members=(await self._read()).members)
        self._changed()

    async def transfer(self) -> int:
        """Make another reachable manager the leader, and return its Raft ID."""
        term = self.require_term()
        control = await self._read()
        for raft_id, lease in control.leases.items():
            if raft_id == self._raft_id or raft_id not in control.members:
                continue
            request = self._layout.lead(raft_id, lease, term)
            try:
                succeeded = (await self._client.transact(request, CALL_SECONDS)).succeeded
            except EtcdRefusedError:  # its lease has just ended
                continue
            if not succeeded:  # An earlier attempt of this request may have succeeded.
                leader = (await self._read()).leader
                if leader is None or leader.raft_id != raft_id:
                    raise NotLeaderError
            self.term = None
            self.refresh()
            return raft_id
        raise PreconditionError("No other manager is available to take over as leader.")
