"""Translates gRPC's transport errors, which describe its internals, into messages for users."""

from __future__ import annotations

import re
from typing import Any, Final

import grpc

from swarm.contract import FROM_MANAGER_KEY

_TOO_LARGE: Final = re.compile(r"message larger than max \((\d+) vs\. (\d+)\)")
_LOST: Final = re.compile(
    r"socket closed|stream removed|(recv|send)msg:|goaway received|received rst_stream"
    r"|cancelling all calls|ping timeout|keepalive (watchdog )?timeout"
    r"|transport (closed|is closing)|end of tcp stream|server shutdown|^cancelled$",
    re.IGNORECASE,
)
_CONNECTION_CODES: Final = frozenset(
    {
        grpc.StatusCode.UNAVAILABLE,
        grpc.StatusCode.CANCELLED,
        grpc.StatusCode.UNKNOWN,
        grpc.StatusCode.INTERNAL,
    }
)


def _transport_failure(error: Any, peer: str) -> str:
    """Describe a gRPC transport error, or return "" if the error came from the server itself.

    ``peer`` names the server in the message, for example "the daemon".
    """
    code = error.code()
    text = error.details() or ""
    if any(key == FROM_MANAGER_KEY for key, _ in error.trailing_metadata() or ()):
        return ""
    if code is grpc.StatusCode.DEADLINE_EXCEEDED and (
        not text or "deadline exceeded" in text.lower()
    ):
        return f"{peer} did not answer in time"
    too_large = _TOO_LARGE.search(text)
    if code is grpc.StatusCode.RESOURCE_EXHAUSTED and too_large:
        size, limit = too_large.groups()
        return f"a message of {size} bytes to or from {peer} exceeds the limit of {limit}"
    if code is grpc.StatusCode.UNIMPLEMENTED and text.startswith("Method not found"):
        return f"{peer} does not support this request: it may run another release"
    if code in _CONNECTION_CODES:
        if text.startswith(("failed to connect to all addresses", "connections to all backends")):
            return f"{peer} cannot be reached"
        if _LOST.search(text) or (not text and code is not grpc.StatusCode.UNKNOWN):
            return f"the connection to {peer} was lost"
    return ""


def is_connection_failure(error: Any) -> bool:
    """Return whether a call failed with its connection, for which gRPC has several statuses."""
    return error.code() in _CONNECTION_CODES and bool(_transport_failure(error, "the server"))


def explain(error: Any, peer: str) -> str:
    """Return a user-facing message for a failed gRPC call. ``peer`` names the server."""
    details: str = error.details() or error.code().name.lower().replace("_", " ")
    return _transport_failure(error, peer) or details
