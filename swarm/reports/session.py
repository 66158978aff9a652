"""Explains why a node has no session with the managers."""

from __future__ import annotations

from typing import Final

NO_LEADER: Final = "The swarm does not have a leader"
"""Start of the error with which a manager answers while it has no quorum. Docker's is the same."""


def explain_no_session(last_error: str) -> str:
    """Return the error for a request that needs a session, given why the last attempt failed.

    One failed attempt does not show that all managers are unreachable.
    """
    if NO_LEADER in last_error:
        return last_error
    return f"this node is not connected to the swarm's leader: {last_error or 'it is connecting'}"
