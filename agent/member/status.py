"""Holds the facts about this node's membership, and derives what is reported about it."""

from __future__ import annotations

from enum import Enum
from typing import Final, Protocol

from agent.engines.host import HostEngine
from agent.member.manager import ManagerProcess
from agent.member.membership import Membership
from agent.member.running import RunningMember
from agent.member.state import MemberInfo, RunDirectory
from agent.networks import Networks
from agent.session.events import SessionPhase
from agent.watched import Changes
from swarm.contract import NOT_MANAGER, NOT_MEMBER
from swarm.errors import PreconditionError

LOCKED: Final = "this manager is locked: run 'swarm unlock' and enter its unlock key"


class Lifecycle(Enum):
    """State of this node as ``swarm info`` shows it. It is active only during a session."""

    INACTIVE = "inactive"
    PENDING = "pending"
    ACTIVE = "active"
    ERROR = "error"
    LOCKED = "locked"


class Activity(Protocol):
    """What a member is running and doing. :class:`agent.member.member.Member` implements it."""

    @property
    def running(self) -> RunningMember | None:
        """The session, networks and gossip, or None while they do not run."""

    @property
    def manager(self) -> ManagerProcess | None:
        """This node's manager process, or None on a worker."""

    @property
    def is_changing(self) -> bool:
        """Whether an init, a join, a leave, or a change of role or addresses is in progress."""


class MemberStatus:
    """The node's state and problems. It implements :class:`agent.status.NodeStatus`.

    It derives them from the member's activity, which it only reads, and from the facts that its
    ``set_*`` methods record.

    Attributes:
        changes: notified when the membership or its running components change.
    """

    def __init__(self, activity: Activity, engine: HostEngine, run_dir: RunDirectory) -> None:
        self._activity = activity
        self._engine = engine
        self._run_dir = run_dir
        self._membership = Membership()
        self._migration = ""
        self._crash_problem = ""
        self.changes = Changes()

    # -- recording facts -----------------------------------------------------------------------

    def set_info(self, info: MemberInfo | None) -> None:
        """Record the node's identity, role and addresses, and publish its role."""
        self._membership.info = info
        self._run_dir.publish_role(is_manager=info is not None and info.manager)

    def set_damaged(self, reason: str) -> None:
        """Record that the stored membership is unreadable, and withdraw the published role."""
        self.set_info(None)
        self._membership.damage = reason

    def set_moved(self, info: MemberInfo) -> None:
        """Record that the node has saved new addresses, which repairs a damaged membership."""
        self.set_info(info)
        self._membership.damage = ""
        self._membership.address_problem = ""

    def set_left(self) -> None:
        """Forget the membership, so that the next cluster inherits nothing from it."""
        self._membership = Membership()
        self._run_dir.publish_role(is_manager=False)
        self.changes.notify()

    def set_address_problem(self, problem: str) -> None:
        """Record that the host has lost one of the node's addresses. An empty string clears it."""
        self._membership.address_problem = problem

    def set_crash_problem(self, problem: str) -> None:
        """Record that the daemon is in a crash loop. An empty string clears it."""
        self._crash_problem = problem

    def set_migration(self, notice: str) -> None:
        """Record that ``swarm migrate`` is unfinished. An empty string clears it."""
        self._migration = notice

    # -- reading them --------------------------------------------------------------------------

    @property
    def membership(self) -> Membership:
        """The state that ends when the node leaves its cluster."""
        return self._membership

    @property
    def info(self) -> MemberInfo | None:
        """The node's identity, role and addresses, or None outside a cluster."""
        return self.membership.info

    @property
    def migration(self) -> str:
        """The notice to show while ``swarm migrate`` is unfinished, or an empty string."""
        return self._migration

    @property
    def running(self) -> RunningMember | None:
        return self._activity.running

    @property
    def manager(self) -> ManagerProcess | None:
        return self._activity.manager

    @property
    def lifecycle(self) -> Lifecycle:
        if self.manager is not None and self.manager.locked:
            return Lifecycle.LOCKED
        if self.membership.damage:
            return Lifecycle.ERROR
        if self.info is None:
            return Lifecycle.PENDING if self._activity.is_changing else Lifecycle.INACTIVE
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
        return self.membership.address_problem or self._crash_problem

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
