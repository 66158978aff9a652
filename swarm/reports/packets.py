"""Queries that send test packets and follow them. ``diagnostics.proto`` documents the fields."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Final

MAX_PACKETS: Final = 256
"""Maximum number of test packets in one run."""

TOKEN_BITS: Final = 9
"""Number of the low bits of a token that tell the packets of a run apart.

Tokens are even, because TCP acknowledges the next number.
"""

NOWHERE: Final = "203.0.113.254"
"""The destination of packets that are held before they leave their host (RFC 5737)."""


class Hook(StrEnum):
    """A point at which a packet is seen: the start or the end of a netfilter hook."""

    ARRIVED = "arrived"
    ROUTING = "routing"
    INPUT = "input"
    DELIVERED = "delivered"
    FORWARD = "forward"
    FORWARDED = "forwarded"
    SENT = "sent"
    LEAVING = "leaving"
    LEFT = "left"


class RoutingFault(StrEnum):
    """Why routing discards a packet."""

    FORWARDING_OFF = "forwarding-off"
    REVERSE_PATH = "reverse-path"
    NO_ROUTE = "no-route"


class Reply(StrEnum):
    """What the sender of a test packet has received."""

    NONE = ""
    ACCEPTED = "accepted"
    REFUSED = "refused"


class GatewayState(StrEnum):
    """What ARP requests have shown about a host's gateway."""

    UNKNOWN = ""
    ANSWERS = "answers"
    SILENT = "silent"
    MISADDRESSED = "misaddressed"


class WatchStep(StrEnum):
    START = "start"
    READ = "read"
    STOP = "stop"


@dataclass(frozen=True, slots=True, kw_only=True)
class Namespace:
    network_id: str = ""
    container_id: str = ""

    @property
    def is_host(self) -> bool:
        return not (self.network_id or self.container_id)


@dataclass(frozen=True, slots=True, kw_only=True)
class Packet:
    token: int = 0
    container_id: str = ""
    protocol: str = ""
    address: str = ""
    port: int = 0
    is_held: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class SendQuestion:
    packets: tuple[Packet, ...] = ()
    seconds: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplyFacts:
    reply: str = ""
    error: str = ""
    has_no_route: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class WatchedNamespace:
    namespace: Namespace = Namespace()
    steered: tuple[Packet, ...] = ()
    held: tuple[int, ...] = ()
    is_brief: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class WatchQuestion:
    run: int = 0
    step: str = ""
    namespaces: tuple[WatchedNamespace, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class UplinkFacts:
    error: str = ""
    gateway: str = ""
    gateway_state: str = ""
    routes_replies: bool = False
    admits_replies: bool = False
    drops_replies: bool = False
    reply_rule: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Sighting:
    token: int = 0
    is_reply: bool = False
    namespace: Namespace = Namespace()
    station: str = ""
    arrived_on: str = ""
    leaving_on: str = ""
    source: str = ""
    destination: str = ""
    port: int = 0
    is_translated: bool = False
    is_held: bool = False
    drop: str = ""
    drop_table: str = ""
    drop_may_select: bool = False
    routing_fault: str = ""
    reply_on: str = ""
    uplink: UplinkFacts | None = None

    @property
    def hook(self) -> str:
        """The :class:`Hook` at which the packet was seen last. The wire format calls it station."""
        return self.station


@dataclass(frozen=True, slots=True, kw_only=True)
class UnwatchedNamespace:
    namespace: Namespace = Namespace()
    error: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class WatchFacts:
    sightings: tuple[Sighting, ...] = ()
    unwatched: tuple[UnwatchedNamespace, ...] = ()
