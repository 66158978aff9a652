"""Error responses, with dockerd's status codes and messages, which clients depend on.

Each also has a ``code`` for programs: the name of a gRPC status, or one of ``STALE_VERSION``,
``NOT_IN_SWARM``, ``NOT_MANAGER`` and ``LOCKED``.
"""

from __future__ import annotations

from typing import Final

from swarm.api.overswarm.v1 import local_pb2
from swarm.contract import NOT_IN_SWARM, NOT_MANAGER, NOT_MEMBER

_STATUSES: Final = {
    "INVALID_ARGUMENT": 400,
    "FAILED_PRECONDITION": 400,
    "OUT_OF_RANGE": 400,
    "UNAUTHENTICATED": 401,
    "PERMISSION_DENIED": 403,
    "NOT_FOUND": 404,
    "ALREADY_EXISTS": 409,
    "UNIMPLEMENTED": 501,
    "UNAVAILABLE": 503,
}
_DEFAULT_CODES: Final = {http: name for name, http in reversed(_STATUSES.items())}
_OUTAGES: Final = frozenset(
    {"UNAVAILABLE", "DEADLINE_EXCEEDED", "CANCELLED", "RESOURCE_EXHAUSTED", "INTERNAL"}
)
"""Statuses that are reported without dockerd's ``rpc error:`` prefix.

Other errors keep the prefix, because programs match on it.
"""
_OUT_OF_SEQUENCE: Final = ("UNKNOWN", "update out of sequence")
"""The gRPC status and message with which SwarmKit rejects an outdated object version."""

IN_SWARM: Final = (
    'This node is already part of a swarm. Use "docker swarm leave" to leave this swarm and join'
    " another one."
)
MULTI_HOST_ON_WORKER: Final = (
    "Cannot create a multi-host network from a worker node. Please create the network from a"
    " manager node."
)
_OUTSIDE: Final = (
    'This node is not a swarm manager. Use "docker swarm init" or "docker swarm join" to connect'
    " this node to swarm and try again."
)
_LOCKED: Final = (
    "Swarm is encrypted and needs to be unlocked before it can be used. Please use"
    ' "docker swarm unlock" to unlock it.'
)
_CODES: Final = {
    NOT_IN_SWARM: "NOT_IN_SWARM",
    _OUTSIDE: "NOT_IN_SWARM",
    NOT_MANAGER: "NOT_MANAGER",
    _LOCKED: "LOCKED",
}
_ROLE_REFUSALS: Final = {NOT_MEMBER: _OUTSIDE, NOT_MANAGER: NOT_MANAGER}
"""dockerd's message for each of the daemon's refusals of a call for a manager."""


class RefusedError(Exception):
    """An error response.

    Attributes:
        code: its HTTP status.
        detail: our original message, if it was replaced with dockerd's wording. The ``swarm``
            command prints it.
        reason: the ``code`` in the body.
    """

    def __init__(self, code: int, message: str, detail: str = "", reason: str = "") -> None:
        super().__init__(message)
        self.reason = reason or _CODES.get(message) or _DEFAULT_CODES.get(code, "UNKNOWN")
        self.code = code
        self.detail = detail

    @property
    def body(self) -> dict[str, str]:
        detail = {"detail": self.detail} if self.detail else {}
        return {"message": str(self), "code": self.reason, **detail}


def refusal(status: str, text: str, detail: str = "") -> RefusedError:
    """Convert a gRPC status from the daemon or a manager to an HTTP error."""
    reason = "STALE_VERSION" if (status, detail) == _OUT_OF_SEQUENCE else status
    return RefusedError(_STATUSES.get(status, 500), text, detail, reason)


def manager_refusal(status: str, text: str, info: local_pb2.InfoResponse) -> RefusedError:
    """Convert a failed manager call to an HTTP error.

    If this node is not an active manager, the error reports that instead. ``info`` is newer than
    the call, so the node may have become a manager since it refused.
    """
    reason = _no_manager(info) or _ROLE_REFUSALS.get(text)
    if reason:
        return RefusedError(503, reason, text)
    if status in _OUTAGES:
        return refusal(status, text, text)
    name = "".join(word.title() for word in status.split("_"))
    return refusal(status, f"rpc error: code = {name} desc = {text}", text)


def require_manager(info: local_pb2.InfoResponse) -> None:
    """Raise RefusedError unless the node is an unlocked manager."""
    if reason := _no_manager(info):
        raise RefusedError(503, reason)


def _no_manager(info: local_pb2.InfoResponse) -> str:
    """Return the reason why the node cannot serve manager calls, or "" if it can."""
    if info.lifecycle == local_pb2.NODE_LIFECYCLE_LOCKED:
        return _LOCKED
    if not info.node_id:
        return info.error or _OUTSIDE
    return "" if info.manager else NOT_MANAGER


def not_found(kind: str, text: str) -> RefusedError:
    return RefusedError(404, f"{kind} {text} not found")
