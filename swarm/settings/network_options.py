"""Driver options for bridging, multicast, floating addresses and gateways.

- ``overswarm.l2``: makes the network one Ethernet segment, instead of routing between containers.
- ``overswarm.multicast``: the reach of multicast and broadcast: ``local``, ``swarm`` or ``off``.
- ``overswarm.multicast.rate``: how many such packets one container may send per second.
- ``overswarm.floating``: addresses that move between containers: ``ADDRESS [on NAME], ...``.
- ``overswarm.routes``: prefixes behind a container: ``PREFIX via NAME`` or ``PREFIX via ADDRESS``.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from swarm.contract import LAYER2_OPTION
from swarm.errors import InvalidArgumentError
from swarm.settings.label_values import boolean_of
from swarm.util.ip import IPAddress, IPNetwork

MULTICAST_OPTION: Final = "overswarm.multicast"
RATE_OPTION: Final = "overswarm.multicast.rate"
FLOATING_OPTION: Final = "overswarm.floating"
ROUTES_OPTION: Final = "overswarm.routes"
OPTIONS: Final = (MULTICAST_OPTION, RATE_OPTION, FLOATING_OPTION, ROUTES_OPTION)

DEFAULT_RATE: Final = 10_000
MAX_RATE: Final = 1_000_000
MAX_ITEMS: Final = 256
"""Maximum number of floating addresses, and of routes, on one network."""

_ROUTER_OPTIONS: Final = {
    MULTICAST_OPTION: "multicast and broadcast always reach all nodes",
    FLOATING_OPTION: "containers can take any free address",
    ROUTES_OPTION: "containers choose their gateways with 'ip route'",
}
"""The options of routed networks, each with the reason why a bridged network does not need it."""

_NAME = re.compile(r"(?![0-9.]+$)[a-z0-9][a-z0-9_.-]{0,252}")
_UNROUTABLE: Final = tuple(
    map(
        ipaddress.ip_network,
        ("0.0.0.0/8", "127.0.0.0/8", "224.0.0.0/4", "::/127", "fe80::/10", "ff00::/8"),
    )
)


class Scope(StrEnum):
    """Which containers of a network receive a multicast or broadcast packet."""

    OFF = "off"
    LOCAL = "local"
    """Only containers on the sender's node receive the packet."""
    SWARM = "swarm"


@dataclass(frozen=True, slots=True, kw_only=True)
class FloatingAddress:
    """An IP address that can move between containers. The last one to configure it holds it.

    Attributes:
        name: only containers with this name, service name or alias may take it; empty for all.
    """

    address: IPAddress
    name: str = ""

    def admits(self, names: Collection[str]) -> bool:
        """Return whether a container with these lower-case names may take the address."""
        return not self.name or self.name in names


@dataclass(frozen=True, slots=True, kw_only=True)
class GatewayRoute:
    """A route through a container. ``via`` is its name, service name, alias or address."""

    prefix: IPNetwork
    via: str | IPAddress


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkOptions:
    """The parsed options of a network.

    Attributes:
        explicit: whether the user chose the scope, directly or through floating addresses.
        rate: the rate limit in packets per second, for each container and IP version.
    """

    scope: Scope = Scope.LOCAL
    explicit: bool = False
    rate: int = DEFAULT_RATE
    floating: tuple[FloatingAddress, ...] = ()
    routes: tuple[GatewayRoute, ...] = ()

    def floating_at(self, address: object) -> FloatingAddress | None:
        return next((entry for entry in self.floating if entry.address == address), None)


def is_bridged(options: Mapping[str, str]) -> bool:
    """Return whether a network's driver options make it bridged. An empty value means true."""
    return options.get(LAYER2_OPTION) == "" or boolean_of(options, LAYER2_OPTION) is True


def check_bridged(key: str, value: str) -> None:
    """Raise InvalidArgumentError unless ``value`` is valid for the option that selects bridging."""
    if value and boolean_of({key: value}, key) is None:
        raise InvalidArgumentError(f"{key} must be true or false, not {value[:40]!r}")


def parse_options(options: Mapping[str, str]) -> NetworkOptions:
    """Parse Overswarm's own driver options of a network, ignoring all others.

    Raises:
        InvalidArgumentError: a value is invalid, or the options conflict.
    """
    for key, reason in _ROUTER_OPTIONS.items():
        if key in options and is_bridged(options):
            raise InvalidArgumentError(
                f"{key} is only for routed networks: remove it, because with {LAYER2_OPTION}"
                f" {reason}"
            )
    floating = tuple(map(_floating, _items(options, FLOATING_OPTION)))
    routes = tuple(map(_route, _items(options, ROUTES_OPTION)))
    _check_unique(FLOATING_OPTION, [entry.address for entry in floating])
    _check_unique(ROUTES_OPTION, [route.prefix for route in routes])
    # Programs elect a floating address's holder by multicast, so it must reach all nodes.
    default_scope = Scope.SWARM if floating else Scope.LOCAL
    scope = options.get(MULTICAST_OPTION, default_scope)
    if scope not in tuple(Scope):
        raise InvalidArgumentError(
            f"{MULTICAST_OPTION} must be 'local', 'swarm' or 'off', not {scope[:60]!r}"
        )
    rate = options.get(RATE_OPTION, str(DEFAULT_RATE))
    if not (rate.isascii() and rate.isdecimal() and len(rate) < 8 and 1 <= int(rate) <= MAX_RATE):
        raise InvalidArgumentError(
            f"{RATE_OPTION} must be a number of packets per second from 1 to {MAX_RATE},"
            f" not {rate[:60]!r}"
        )
    if scope == Scope.OFF and RATE_OPTION in options:
        raise InvalidArgumentError(
            f"{RATE_OPTION} has no effect with {MULTICAST_OPTION}=off: remove one of them"
        )
    return NetworkOptions(
        scope=Scope(scope),
        explicit=MULTICAST_OPTION in options or bool(floating),
        rate=int(rate),
        floating=floating,
        routes=routes,
    )


def _items(options: Mapping[str, str], option: str) -> Iterator[list[str]]:
    """Yield the words of each item in a comma-separated list."""
    items = options[option].lower().split(",") if option in options else []
    if len(items) > MAX_ITEMS:
        raise InvalidArgumentError(f"{option} may have at most {MAX_ITEMS} entries")
    return (item.split() for item in items)


def _floating(words: list[str]) -> FloatingAddress:
    match words:
        case [text] if address := _address(text):
            return FloatingAddress(address=address)
        case [text, "on", name] if (address := _address(text)) and _NAME.fullmatch(name):
            return FloatingAddress(address=address, name=name)
    raise InvalidArgumentError(
        f"{FLOATING_OPTION}: expected 'ADDRESS' or 'ADDRESS on NAME', such as"
        f" '10.5.0.100 on proxy', not {' '.join(words)[:100]!r}"
    )


def _route(words: list[str]) -> GatewayRoute:
    match words:
        case [text, "via", via] if "/" in text and (_address(via) or _NAME.fullmatch(via)):
            return GatewayRoute(prefix=_prefix(text), via=_address(via) or via)
    raise InvalidArgumentError(
        f"{ROUTES_OPTION}: expected 'PREFIX via NAME' or 'PREFIX via ADDRESS', such as"
        f" '192.168.50.0/24 via vpn', not {' '.join(words)[:100]!r}"
    )


def _prefix(text: str) -> IPNetwork:
    try:
        prefix = ipaddress.ip_network(text[:100])
    except ValueError as error:
        raise InvalidArgumentError(f"{ROUTES_OPTION}: {error}") from error
    if "%" in text or any(contains(reserved, prefix) for reserved in _UNROUTABLE):
        raise InvalidArgumentError(
            f"{ROUTES_OPTION}: {prefix} is a loopback, link-local or multicast range, which cannot"
            " be routed"
        )
    return prefix


def contains(outer: IPNetwork, inner: IPNetwork) -> bool:
    """Return whether ``inner`` is a subnet of ``outer``. Their IP versions may differ."""
    return inner.network_address in outer and inner.prefixlen >= outer.prefixlen


def _address(text: str) -> IPAddress | None:
    try:
        return None if "%" in text else ipaddress.ip_address(text)
    except ValueError:
        return None


def _check_unique(option: str, values: list[IPAddress] | list[IPNetwork]) -> None:
    for index, value in enumerate(values):
        if value in values[:index]:
            raise InvalidArgumentError(f"{option} lists {value} twice")
