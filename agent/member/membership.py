"""What the daemon remembers about one stay in a cluster."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Iterator
from dataclasses import dataclass, field

from agent.member.state import MemberInfo
from swarm.identity.certs import Credentials


@dataclass(slots=True, kw_only=True)
class Membership:
    """The state that survives restarts of a node's components, but not its leaving the cluster.

    Leaving replaces the whole object, so the next cluster inherits nothing. Only its own methods
    and those of :class:`agent.member.status.MemberStatus` assign its fields.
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

    def expect_session(self, deadline: float) -> None:
        """Let clients wait for the first session until ``deadline``, in the event loop's time."""
        self.start_deadline = deadline

    @contextlib.contextmanager
    def unlocking(self) -> Iterator[None]:
        """Ignore failures of the components while the manager tries an unlock key."""
        self.failure = ""  # The credentials were locked too.
        self.is_unlocking = True
        try:
            yield
        finally:
            self.is_unlocking = False

    def retry_unlocked(self, unlock_key: bytes) -> None:
        """Start the components again at once, with a key that the manager has accepted."""
        self.unlock_key = unlock_key
        self.retry.set()

    def keep_credentials(self, credentials: Credentials) -> None:
        """Keep the credentials for the next start of the components."""
        self.credentials = credentials

    def forget_secrets(self) -> None:
        """Drop the unlock key and the kept credentials, once a start has used them."""
        self.unlock_key = b""
        self.credentials = None

    def run_started(self) -> None:
        """Record that the session, networks and gossip run again."""
        self.failure = ""

    def run_ended(self, sessions: int) -> None:
        """Record that they have ended, after managers accepted this many of their sessions."""
        self.earlier_sessions += sessions

    def run_failed(self, reason: str) -> None:
        """Record why they have failed, unless an unlock is about to remove the cause."""
        # An attempt that began before an unlock was complete has failed for lack of the key.
        if not self.is_unlocking and not self.retry.is_set():
            self.failure = reason
