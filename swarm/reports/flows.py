"""Connection records from networks with a policy. ``diagnostics.proto`` documents the fields."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

ALLOWED: Final = "allowed"
AUDITED: Final = "audited"
REFUSED: Final = "refused"

SERVICE: Final = "service"
CONTAINER: Final = "container"
UNKNOWN: Final = "unknown"
OUTSIDE: Final = "outside"


@dataclass(frozen=True, slots=True, kw_only=True)
class FlowsQuestion:
    network_id: str = ""
    within: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class FlowKey:
    network_id: str = ""
    client_kind: str = ""
    client: str = ""
    server_kind: str = ""
    server: str = ""
    protocol: str = ""
    port: int = 0
    verdict: str = ""
    server_names: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class FlowFacts:
    key: FlowKey = FlowKey()
    connections: int = 0
    first_seen: int = 0
    last_seen: int = 0

    def plus(self, other: FlowFacts) -> FlowFacts:
        """Merge two records of the same flow, adding their connection counts."""
        return FlowFacts(
            key=self.key,
            connections=self.connections + other.connections,
            first_seen=min(self.first_seen, other.first_seen),
            last_seen=max(self.last_seen, other.last_seen),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class RecordingFacts:
    network_id: str = ""
    network: str = ""
    lost: int = 0
    last_lost: int = 0
    error: str = ""


def port_text(key: FlowKey) -> str:
    """Format a flow's port as ``5432/tcp``, or as just the protocol if that has no ports."""
    return f"{key.port}/{key.protocol}" if key.port else key.protocol
