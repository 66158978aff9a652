"""Errors that every package uses; each class corresponds to a gRPC status."""

from __future__ import annotations

from enum import StrEnum
from typing import ClassVar, Final


class Denial(StrEnum):
    """Why a manager has refused a call, where the caller acts on that. The values are sent."""

    REMOVED_NODE = "removed-node"
    UNKNOWN_NODE = "unknown-node"
    CLONE = "clone"
    """Another host has the caller's node ID."""
    MAY_NOT_FORWARD = "may-not-forward"
    """The caller has forwarded a call, but is no manager any more."""


class SwarmError(Exception):
    """Base class of Overswarm's errors. The message is a single sentence meant for users."""

    status: ClassVar[str] = "UNKNOWN"
    """Name of the gRPC status that API calls return for this error."""

    retryable: ClassVar[bool] = False
    """Whether the same call can succeed later, without any change by the user."""

    def __init__(self, *args: object, denial: Denial | None = None) -> None:
        super().__init__(*args)
        self.denial = denial


class InvalidArgumentError(SwarmError):
    status = "INVALID_ARGUMENT"


class NotFoundError(SwarmError):
    status = "NOT_FOUND"


class ConflictError(SwarmError):
    """A name, address, VNI or port is already in use."""

    status = "ALREADY_EXISTS"


class PermissionDeniedError(SwarmError):
    status = "PERMISSION_DENIED"


class PreconditionError(SwarmError):
    """The current state of the cluster or host does not allow the call."""

    status = "FAILED_PRECONDITION"


class StaleError(SwarmError):
    """The object has changed since the caller read it, or this manager is not the leader."""

    status = "ABORTED"
    retryable = True


class ExhaustedError(SwarmError):
    """An address pool or a port range is exhausted, or a queue is full."""

    status = "RESOURCE_EXHAUSTED"


class UnavailableError(SwarmError):
    status = "UNAVAILABLE"
    retryable = True


class BusyError(UnavailableError):
    """A manager is overloaded; the caller should wait ``retry_after`` seconds."""

    def __init__(self, text: str, *, retry_after: float = 5.0) -> None:
        super().__init__(text)
        self.retry_after = retry_after


class DeadlineError(SwarmError):
    status = "DEADLINE_EXCEEDED"
    retryable = True


class UnimplementedError(SwarmError):
    """A SwarmKit call that Overswarm does not support."""

    status = "UNIMPLEMENTED"


class HostError(SwarmError):
    """The host lacks a kernel feature, a program or a privilege."""

    status = "FAILED_PRECONDITION"


class WireError(SwarmError):
    """Received data is malformed."""

    status = "INVALID_ARGUMENT"


class InvariantError(SwarmError):
    """An internal invariant was violated, which is a bug. The process exits and is restarted."""

    status = "INTERNAL"


_BY_STATUS: Final[dict[str, type[SwarmError]]] = {
    kind.status: kind
    for kind in (
        InvalidArgumentError,
        NotFoundError,
        ConflictError,
        PermissionDeniedError,
        PreconditionError,
        StaleError,
        ExhaustedError,
        UnavailableError,
        DeadlineError,
        UnimplementedError,
    )
}


def error_of(status: str, text: str) -> SwarmError:
    """Return the error for a gRPC status name, such as ``NOT_FOUND``, and its details."""
    kind = _BY_STATUS.get(status, SwarmError)
    return kind(text or status.lower().replace("_", " "))


def first_error(error: BaseException) -> SwarmError | None:
    """Extract the first SwarmError from an exception or exception group.

    Returns None if there is any exception of another type.
    """
    if isinstance(error, BaseExceptionGroup):
        _, others = error.split(SwarmError)
        if others is not None:
            return None
        return first_error(error.exceptions[0])
    return error if isinstance(error, SwarmError) else None
