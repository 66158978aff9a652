"""Errors that use the gRPC status ``UNKNOWN``, for compatibility with Docker engines."""

from __future__ import annotations

from typing import ClassVar

from swarm.errors import SwarmError


class NameConflictError(SwarmError):
    """Raised when another network already has the name, ignoring case."""

    status: ClassVar[str] = "UNKNOWN"


class SequenceError(SwarmError):
    """The object changed since the caller read it."""

    status: ClassVar[str] = "UNKNOWN"

    def __init__(self) -> None:
        super().__init__("update out of sequence")
