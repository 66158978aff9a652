"""Validates a network's options for bridging, multicast, floating addresses and gateways.

It also reserves the floating addresses in the network's subnets.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from manager.store import parse_address, parse_subnet
from swarm.errors import InvalidArgumentError
from swarm.features import Feature
from swarm.model import IPAMConfig, NetworkSpec
from swarm.settings.network_options import (
    FLOATING_OPTION,
    MULTICAST_OPTION,
    RATE_OPTION,
    ROUTES_OPTION,
    GatewayRoute,
    NetworkOptions,
    contains,
    parse_options,
)
from swarm.settings.routes import HostRoute
from swarm.util.ip import IPAddress

_FEATURES: Final = {
    MULTICAST_OPTION: Feature.MULTICAST,
    RATE_OPTION: Feature.MULTICAST,
    FLOATING_OPTION: Feature.FLOATING_ADDRESSES,
    ROUTES_OPTION: Feature.GATEWAYS,
}


def network_requirements(spec: NetworkSpec) -> Iterator[tuple[Feature, str]]:
    """Yield the features that nodes need for a network, each with the setting that needs it."""
    if spec.driver_config is None:
        return
    for key in spec.driver_config.options:
        if key in _FEATURES:
            yield _FEATURES[key], f"option {key}"


def options_of(spec: NetworkSpec) -> NetworkOptions:
    options = spec.driver_config.options if spec.driver_config else {}
    return parse_options(options)


def routed_prefixes(spec: NetworkSpec) -> list[HostRoute]:
    """Return the prefixes routed through a network's gateways, except for default routes.

    Automatically allocated subnets avoid these prefixes.
    """
    return [HostRoute(route.prefix) for route in options_of(spec).routes if route.prefix.prefixlen]


def with_options(spec: NetworkSpec, configs: tuple[IPAMConfig, ...]) -> tuple[IPAMConfig, ...]:
    """Validate a network's options, and return its subnets with floating addresses reserved.

    Raises:
        InvalidArgumentError: an option does not fit the subnets.
    """
    options = options_of(spec)
    for floating in options.floating:
        config = _config_of(spec, configs, floating.address, FLOATING_OPTION)
        if floating.address not in map(parse_address, config.reserved.values()):
            reserved = {**config.reserved, f"floating-{floating.address}": str(floating.address)}
            configs = tuple(
                replace(other, reserved=reserved) if other is config else other for other in configs
            )
    for route in options.routes:
        _check_route(spec, options, configs, route)
    return configs


def _config_of(
    spec: NetworkSpec, configs: tuple[IPAMConfig, ...], address: IPAddress, option: str
) -> IPAMConfig:
    """Return the user-specified subnet in which ``address`` is a valid container address."""
    requested = spec.ipam.configs if spec.ipam else ()
    chosen = {config.subnet for config in requested}
    for config in configs:
        subnet = parse_subnet(config.subnet)
        if address in subnet and config.subnet in chosen:
            broadcast = subnet.broadcast_address if subnet.version == 4 else None
            if address in {subnet.network_address, broadcast, parse_address(config.gateway)}:
                raise InvalidArgumentError(
                    f"{option}: {address} is the network, gateway or broadcast address of subnet"
                    f" {subnet}: choose another one"
                )
            return config
    raise InvalidArgumentError(
        f"{option}: {address} is in none of the subnets that were given: specify its subnet with"
        " --subnet, or under ipam in a stack file"
    )


def _check_route(
    spec: NetworkSpec, options: NetworkOptions, configs: tuple[IPAMConfig, ...], route: GatewayRoute
) -> None:
    prefix = route.prefix
    subnets = [parse_subnet(config.subnet) for config in configs]
    if all(subnet.version != prefix.version for subnet in subnets):
        raise InvalidArgumentError(f"{ROUTES_OPTION}: {prefix} needs a network with --ipv6")
    for subnet in subnets:
        if contains(subnet, prefix):
            raise InvalidArgumentError(
                f"{ROUTES_OPTION}: {prefix} is inside subnet {subnet} of the network itself: choose"
                " another prefix or subnet"
            )
    if isinstance(route.via, str):
        return
    if route.via.version != prefix.version:
        raise InvalidArgumentError(
            f"{ROUTES_OPTION}: the gateway of {prefix} must be a name"
            f" or an IPv{prefix.version} address"
        )
    config = _config_of(spec, configs, route.via, ROUTES_OPTION)
    floating = options.floating_at(route.via)
    if floating is None and route.via in parse_subnet(config.range or config.subnet):
        raise InvalidArgumentError(
            f"{ROUTES_OPTION}: any container could get {route.via} and become the gateway: use a"
            " name, or exclude the address with --ip-range"
        )
    if floating is not None and not floating.name:
        # Containers that may become the gateway get no route to the prefix, so then none would have
        # one.
        raise InvalidArgumentError(
            f"{ROUTES_OPTION}: {route.via} is a gateway, so name the containers that may take it:"
            f" {FLOATING_OPTION}='{route.via} on NAME'"
        )
