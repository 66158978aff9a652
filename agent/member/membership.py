"""What the daemon remembers about one stay in a cluster."""

from __future__ import annotations

import asyncio
import math
from dataclasses import dataclass, field

from agent.member.state import MemberInfo
from swarm.identity.certs import Credentials


@dataclass(slots=True, kw_only=True)
class Membership:
    """The state that survives restarts of a node's components, but not its leaving the cluster.

    Leaving replaces the whole object, so the next cluster inherits nothing.
    """

    info: MemberInfo | None = None
    """The node's identity, role and addresses, or None until it has entered the cluster."""
    damage: str = ""
    """Why the stored membership cannot be read, or empty if it can."""
    address_problem: str = ""
    """An error message if the host has lost one of the node's addresses."""
    failure: str = ""
    """Why the session, networks and gossip have ended, until they run again."""
    retry: asyncio.Event = field(default_factory=asyncio.Event)
    """Ends the pause after a failure."""
    is_unlocking: bool = False
    """Whether the manager is starting with a key that the user has entered."""
    unlock_key: bytes = field(default=b"", repr=False)
    """The key that the user has entered, until it has been used to read the credentials."""
    credentials: Credentials | None = field(default=None, repr=False)
    """The credentials during a reconfiguration, because autolock may lock their files."""
    earlier_sessions: int = 0
    """The number of sessions that managers accepted before the components last restarted."""
    start_deadline: float = -math.inf
    """The event loop's time until which clients wait for the first session."""
