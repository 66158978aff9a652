"""Knows when this node last heard from a manager, which tells a restored swarm from a copy.

A restored manager refuses a node that has heard from a manager since the restore: the node's swarm
has outlived the restore, so it was never lost. ``swarm node reconnect`` forgets the contact.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import Final

from agent.member import live_swarm
from agent.member.restore_notice import PREFIX
from agent.member.state import StateDirectory

SAVE_INTERVAL: Final = 60.0
"""Minimum time between two contacts that are saved, in seconds."""


class LastContact:
    """This node's last contact with a manager.

    Only a restored manager's notice makes the node save it for a restart, so other nodes write
    nothing.

    Args:
        cluster_id: this node's cluster.
        state_dir: keeps the saved contact.
        silence: returns the seconds since a manager answered this run of the session, or infinity.
        has_session: returns whether the session is active.
    """

    def __init__(
        self,
        cluster_id: str,
        state_dir: StateDirectory,
        *,
        silence: Callable[[], float],
        has_session: Callable[[], bool],
    ) -> None:
        self._cluster_id = cluster_id
        self._state_dir = state_dir
        self._silence = silence
        self._has_session = has_session

    def silence(self) -> float:
        """Return the seconds since a manager was last heard, or infinity if that is unknown."""
        saved = self._state_dir.manager_heard_at
        silence = self._silence()
        return max(0.0, time.time() - saved) if saved and math.isinf(silence) else silence

    def receive(self, data: bytes) -> bytes | None:
        """Look at a datagram on the gossip port. Return the reply if it is a restore's question."""
        if data.startswith(live_swarm.QUESTION):
            silence = self._silence() if self._has_session() else math.inf
            return live_swarm.answer(data, self._cluster_id, silence)
        if data.startswith(PREFIX) and self._has_session():
            heard_at = time.time() - self._silence()
            if abs(heard_at - self._state_dir.manager_heard_at) >= SAVE_INTERVAL:
                self._state_dir.learn_contact(heard_at)
        return None
