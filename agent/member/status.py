"""Holds the facts about this node's membership, and derives what is reported about it."""

from __future__ import annotations

import asyncio
from enum import Enum
from typing import Final

from agent.engines.host import HostEngine
from agent.member.manager import ManagerProcess
from agent.member.membership import Membership
from agent.member.running import RunningMember
from agent.member.state import MemberInfo, RunDirectory
from agent.networks import Networks
from agent.session.events import SessionPhase
from agent.watched import Changes
from swarm.errors import PreconditionError

# The texts that dockerd uses.
NOT_MEMBER: Final = (
    'This node is not a swarm manager. Use "swarm init" or "swarm join" to connect this node '
    "to swarm and try again."
)
NOT_MANAGER: Final = (
    "This node is not a swarm manager. Worker nodes can't be used to view or modify cluster state. "
    "Please run this command on a manager node or promote the current node to a manager."
)


LOCKED: Final = "this manager is locked: run 'swarm unlock' and enter its unlock key"


class Lifecycle(Enum):
    """State of this node as ``swarm info`` shows it. It is active only during a session."""

    INACTIVE = "inactive"
    PENDING = "pending"
    ACTIVE = "active"
    ERROR = "error"
    LOCKED = "locked"


class MemberStatus:
    """The state that the parts of a member share. It implements :class:`agent.status.NodeStatus`.

    Attributes:
        membership: the state that ends when the node leaves its cluster.
        manager: this node's manager process, or None on a worker.
        running: the session, networks and gossip. None outside a cluster, and between a failure and
            the next attempt.
        migration: the notice to show while ``swarm migrate`` is unfinished, or empty.
        min_timeout: the minimum timeout for each step of entering a swarm during a migration, in
            seconds.
        crash_problem: an error message if the daemon is in a crash loop.
        changing: held during init, join, leave, and a change of role or addresses.
        changes: notified when the membership or its running components change.
    """

    def __init__(self, engine: HostEngine, run_dir: RunDirectory) -> None:
        self._engine = engine
        self._run_dir = run_dir
        self.membership = Membership()
        self.manager: ManagerProcess | None = None
        self.running: RunningMember | None = None
        self.migration = ""
        self.min_timeout = 0.0
        self.crash_problem = ""
        self.changing = asyncio.Lock()
        self.changes = Changes()

    @property
    def info(self) -> MemberInfo | None:
        """The node's identity, role and addresses, or None outside a cluster."""
        return self.membership.info

    @info.setter
    def info(self, info: MemberInfo | None) -> None:
        self.membership.info = info
        self._run_dir.publish_role(is_manager=info is not None and info.manager)

    @property
    def lifecycle(self) -> Lifecycle:
        if self.manager is not None and self.manager.locked:
            return Lifecycle.LOCKED
        if self.membership.damage:
            return Lifecycle.ERROR
        if self.info is None:
            return Lifecycle.PENDING if self.changing.locked() else Lifecycle.INACTIVE
        if self.running is None:
            return Lifecycle.ERROR if self.membership.failure else Lifecycle.PENDING
        if self.running.failure:
            return Lifecycle.ERROR
        active = self.running.session.phase is SessionPhase.ACTIVE
        return Lifecycle.ACTIVE if active else Lifecycle.PENDING

    @property
    def local_node_state(self) -> Lifecycle:
        """Docker's ``LocalNodeState``, which stays active when the node loses its session."""
        lifecycle = self.lifecycle
        sessions = self.membership.earlier_sessions + (self.running.sessions if self.running else 0)
        return Lifecycle.ACTIVE if lifecycle is Lifecycle.PENDING and sessions else lifecycle

    @property
    def error(self) -> str:
        """A user-facing summary of this node's current problems, or an empty string."""
        if self.lifecycle is Lifecycle.LOCKED:
            return LOCKED
        problems = [self.membership.damage, self.membership.failure, self.problem]
        if self.info is None:
            problems.append(self.migration)
        if self.running is not None:
            problems.append(self.running.session_error)
        if self.current_networks is not None:
            problems.append(self.current_networks.error)
        problems.append(self.manager_problem)
        if self.info is not None:
            problems.append(self._engine.state.value.problem)
        return "; ".join(text for text in problems if text)

    @property
    def problem(self) -> str:
        """The reason why this node cannot run tasks, or an empty string if it can."""
        return self.membership.address_problem if self.running is None else self.running.problem

    @property
    def host_problem(self) -> str:
        return self.membership.address_problem or self.crash_problem

    @property
    def manager_problem(self) -> str:
        """The reason why this node's manager is not serving. Empty if it is, or on a worker."""
        return "" if self.manager is None else self.manager.problem

    @property
    def is_manager_starting(self) -> bool:
        return self.manager is not None and self.manager.is_starting

    @property
    def why_no_manager_role(self) -> str:
        if self.info is None:
            return self._why_no_member(NOT_MEMBER)
        return "" if self.info.manager else NOT_MANAGER

    def _why_no_member(self, default: str) -> str:
        return self.membership.damage or self.migration or default

    def require_member(self, refusal: str = NOT_MEMBER) -> MemberInfo:
        """Return the membership, or raise PreconditionError if this node is in no cluster."""
        if self.info is None:
            raise PreconditionError(self._why_no_member(refusal))
        return self.info

    def require_manager(self) -> MemberInfo:
        """Return the membership, or raise PreconditionError if this node is not a manager."""
        if refusal := self.why_no_manager_role:
            raise PreconditionError(refusal)
        return self.require_member()

    @property
    def current_networks(self) -> Networks | None:
        return self.running.networks if self.running else None

    @property
    def why_no_networks(self) -> str:
        if self.lifecycle is Lifecycle.INACTIVE:
            return self.migration or "this host is not part of a swarm"
        if self.lifecycle is Lifecycle.LOCKED:
            return 'the swarm is locked: run "swarm unlock"'
        if self.is_starting_networks:
            return "the daemon is still starting them"
        return self.error or "no manager has answered yet"

    @property
    def is_starting_networks(self) -> bool:
        return self.running is not None and self.running.is_starting_networks
