"""Raft settings that a swarm's spec stores for Docker's tools, but that managers do not use."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

_TIMING: Final = "managers have their own timing"
_SETTINGS: Final = {
    "KeepOldSnapshots": (0, "managers keep one snapshot; set --max-snapshots 0"),
    "LogEntriesForSlowFollowers": (500, "managers decide how much of the log they keep"),
    "HeartbeatTick": (1, _TIMING),
    "ElectionTick": (10, _TIMING),
}
"""For each unused Raft setting, Docker's default and the reason why changing it has no effect."""


def ineffective_settings(raft: Mapping[str, object]) -> list[str]:
    """Return a warning for each unused setting that the API's ``Raft`` object customises."""
    return [
        f"the Raft setting {key} has no effect: {reason}"
        for key, (default, reason) in _SETTINGS.items()
        if raft.get(key) not in {None, 0, default}
    ]
