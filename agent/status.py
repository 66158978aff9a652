"""What the agent's components may know about the state of their node."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol


class NodeStatus(Protocol):
    """The node's current state. Each problem is a user-facing message, or empty if there is none.

    :class:`agent.member.status.MemberStatus` derives it in a daemon.
    """

    @property
    def problem(self) -> str:
        """Why this node cannot run tasks."""

    @property
    def host_problem(self) -> str:
        """The part of ``problem`` that no component causes: a lost address, or a crash loop."""

    @property
    def why_no_networks(self) -> str:
        """Why the networks do not run, as the end of a sentence. Only valid while they do not."""

    @property
    def is_starting_networks(self) -> bool:
        """Whether the networks are starting, and making progress."""

    @property
    def why_no_manager_role(self) -> str:
        """Why this node refuses requests that only managers answer."""

    @property
    def manager_problem(self) -> str:
        """Why this node's manager process is not serving."""

    @property
    def is_manager_starting(self) -> bool:
        """Whether the manager process is about to open its socket."""


@dataclass(kw_only=True)
class StandaloneStatus:
    """The :class:`NodeStatus` for components that run without a daemon, as in a rehearsal."""

    problem: str = ""
    host_problem: str = ""
    why_no_networks: str = "the daemon is starting"
    is_starting_networks: bool = False
    why_no_manager_role: str = ""
    manager_problem: str = ""
    is_manager_starting: bool = False
