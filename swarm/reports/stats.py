"""The query for what tasks use of their node. ``diagnostics.proto`` documents the fields.

None always means that a figure is unknown.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

MAX_MEASURED: Final = 400
"""Maximum number of tasks in a StatsQuestion. That many IDs fit the size limit of a query."""

MAX_INTERVAL: Final = 5.0
"""Longest interval over which a node measures the CPU load, in seconds."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StatsQuestion:
    containers: Mapping[str, str] = field(default_factory=dict, hash=False)
    interval: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskStats:
    task_id: str = ""
    cpu_seconds: float | None = None
    cpu_cores: float | None = None
    cpu_limit: float | None = None
    memory: int | None = None
    memory_limit: int | None = None
    received: int | None = None
    sent: int | None = None
    read: int | None = None
    written: int | None = None
    pids: int | None = None
