"""Names the client on whose behalf a manager calls the leader, for the audit log.

That is an :class:`Origin` for a client of the TLS port, and a :class:`User` for a local socket.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextvars import ContextVar
from typing import Final, NamedTuple
from urllib.parse import quote, unquote

ORIGIN_KEY: Final = "overswarm-origin"
"""The gRPC metadata key. Its value has the percent-encoded fields, separated by commas."""

USER_KEY: Final = "overswarm-user"
"""The gRPC metadata key and HTTP header whose value is a user's percent-encoded name."""

OPERATOR_ROLE: Final = "operator"
"""The role of a client whose certificate is from the operator's own CA."""

MAX_FIELD: Final = 256
"""Number of characters at which a field is truncated, because gRPC limits the size of metadata."""


class Origin(NamedTuple):
    """Who has sent a request, and from where."""

    name: str
    id: str
    role: str
    address: str

    def to_metadata(self) -> tuple[str, str]:
        return ORIGIN_KEY, ",".join(quote(field[:MAX_FIELD]) for field in self)

    @classmethod
    def from_metadata(cls, metadata: Mapping[str, str | bytes]) -> Origin | None:
        fields = str(metadata.get(ORIGIN_KEY, "")).split(",")
        return cls(*map(unquote, fields)) if len(fields) == len(cls._fields) else None


class User(NamedTuple):
    """The person who runs a command, as that command has declared. Nothing verifies the name."""

    name: str

    def to_metadata(self) -> tuple[str, str]:
        return USER_KEY, quote(self.name[:MAX_FIELD])

    @classmethod
    def from_metadata(cls, metadata: Mapping[str, str | bytes]) -> User | None:
        name = unquote(str(metadata.get(USER_KEY, "")))
        return cls(name[:MAX_FIELD]) if name else None


CURRENT_CLIENT: Final[ContextVar[Origin | User | None]] = ContextVar("client", default=None)
"""The client for which the current task makes changes."""


def client_metadata() -> tuple[tuple[str, str], ...]:
    """Return the gRPC metadata that names :data:`CURRENT_CLIENT`, if there is one."""
    client = CURRENT_CLIENT.get()
    return () if client is None else (client.to_metadata(),)
