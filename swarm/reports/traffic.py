"""Recent failures of containers' real traffic. ``diagnostics.proto`` documents the fields."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from swarm.reports.flows import FlowKey

RECENT_MINUTES: Final = 5
"""Minutes for which a failure is reported after its last occurrence."""
RECENT_SECONDS: Final = 60.0 * RECENT_MINUTES


@dataclass(frozen=True, slots=True, kw_only=True)
class TrafficQuestion:
    all_names: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class RefusedFlow:
    key: FlowKey = field(default_factory=FlowKey)
    network: str = ""
    age: float = 0.0
    has_ended: bool = False
    server_rules: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class UnknownName:
    name: str = ""
    age: float = 0.0
    former_owner: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class NameServerOutage:
    servers: tuple[str, ...] = ()
    age: float = 0.0
    has_fallback: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class UnusedAddress:
    address: str = ""
    port: int = 0
    network: str = ""
    age: float = 0.0
    former_owner: str = ""
    service: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class ContainerFailures:
    container_id: str = ""
    container: str = ""
    service: str = ""
    has_ended: bool = False
    network_ids: tuple[str, ...] = ()
    names: tuple[UnknownName, ...] = ()
    outage: NameServerOutage | None = None
    addresses: tuple[UnusedAddress, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class NameOwner:
    owner: str = ""
    network_id: str = ""
    network: str = ""
    names: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class TrafficFacts:
    refusals: tuple[RefusedFlow, ...] = ()
    containers: tuple[ContainerFailures, ...] = ()
    owners: tuple[NameOwner, ...] = ()
