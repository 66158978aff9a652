"""Names the client on whose behalf a manager's Docker API calls the leader, for the audit log."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple
from urllib.parse import quote, unquote

ORIGIN_KEY: Final = "overswarm-origin"
"""The gRPC metadata key. Its value has the percent-encoded fields, separated by commas."""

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
