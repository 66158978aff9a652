"""Validation of network specs. Nothing here reads the store.

Source: SwarmKit ``manager/controlapi/network.go`` and ``docker network create``; the size limits
are ours.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from difflib import get_close_matches
from ipaddress import ip_network
from typing import Final

from manager.cluster.annotations import check_labels, check_name
from manager.store import Subnet, parse_address, parse_subnet, vnis_of
from swarm.contract import (
    ENCRYPTED_OPTION,
    MAX_MTU,
    MAX_SUBNETS,
    MTU_OPTION,
    PREDEFINED_LABEL,
)
from swarm.docker.network_options import OVERLAY_OPTIONS, is_overlay_option
from swarm.errors import (
    InvalidArgumentError,
    PermissionDeniedError,
    PreconditionError,
    UnimplementedError,
)
from swarm.model import Driver, IPAMConfig, Network, NetworkSpec, Node
from swarm.settings import bridging, policy
from swarm.settings.labels import Place, check_values
from swarm.settings.network_options import OPTIONS, parse_options

OVERLAY: Final = "overlay"
LOCAL_DRIVERS: Final = frozenset({"bridge", "host", "ipvlan", "macvlan"})
"""Drivers of node-local networks, which each node creates for itself.

Managers allocate nothing for them.
"""

RESERVED_NAMES: Final = frozenset({"bridge", "host", "none", "default"})
"""Network names that are reserved for Docker's predefined networks."""

MAX_RESERVED: Final = 1024
"""Maximum number of reserved addresses per subnet."""

MAX_LABELS: Final = 256
"""Maximum number of labels on a network, and of options for a driver."""
MAX_LABEL_BYTES: Final = 64 * 1024
"""Maximum total size of a network's labels, or of a driver's options."""

LONGEST_PREFIX: Final = {4: 30, 6: 126}
"""Longest subnet prefix by IP version that leaves room for a gateway and one container."""

MIN_MTU: Final = {4: 576 + 76, 6: 1280 + 76}
"""Minimum underlay MTU, by the network's highest IP version. The tunnel adds 76 bytes."""

NO: Final = frozenset({"false", "0", "no", "off"})


def driver_of(spec: NetworkSpec) -> str:
    """Return the driver's name; the default is ``overlay``."""
    if spec.driver_config is None:
        return OVERLAY
    return spec.driver_config.name or OVERLAY


def is_local(spec: NetworkSpec) -> bool:
    """Return whether a network uses a node-local driver, such as ``bridge``."""
    return driver_of(spec) in LOCAL_DRIVERS


def is_encrypted(network: Network) -> bool:
    """Return whether an allocated network is encrypted with IPsec."""
    return network.driver_state is not None and ENCRYPTED_OPTION in network.driver_state.options


def is_any_subnet(subnet: Subnet) -> bool:
    """Return whether a subnet means "any subnet of this size": ``0.0.0.0/n`` or ``::/n``."""
    return int(subnet.network_address) == 0


def check_platform(network: Network, node: Node) -> None:
    """Reject Windows nodes on encrypted networks.

    Docker lets them join, although Windows has no overlay encryption; they then reach nobody.
    """
    platform = node.description.platform if node.description else None
    if platform is not None and platform.os.lower() == "windows" and is_encrypted(network):
        name = node.hostname or node.id
        raise PreconditionError(
            f"node {name} runs Windows, which does not support the encrypted network"
            f" {network.spec.annotations.name}: use a Linux node, or a network without --opt"
            f" {ENCRYPTED_OPTION}"
        )


def canonical(spec: NetworkSpec) -> NetworkSpec:
    """Normalize a network spec: lowercase the overlay options, and clear the subnets' host bits.

    An overlay network has the same configuration on all nodes, so it loses its ``--config-from``.
    """
    driver = spec.driver_config
    if driver_of(spec) == OVERLAY:
        spec = replace(spec, network=None)
    if driver is not None and driver_of(spec) == OVERLAY:
        options = dict(driver.options)
        for key, value in driver.options.items():
            name = key.lower()
            if name != key and name in OVERLAY_OPTIONS and options.setdefault(name, value) == value:
                del options[key]
        spec = replace(spec, driver_config=replace(driver, options=options))
    if spec.ipam is not None:
        configs = tuple(map(canonical_subnet, spec.ipam.configs))
        spec = replace(spec, ipam=replace(spec.ipam, configs=configs))
    return spec


def canonical_subnet(config: IPAMConfig) -> IPAMConfig:
    """Return a subnet and its range without host bits: ``10.5.0.1/24`` means ``10.5.0.0/24``."""

    def masked(text: str) -> str:
        try:
            return str(ip_network(text, strict=False)) if "/" in text else text
        except ValueError:
            return text  # check_subnets reports the error

    return replace(config, subnet=masked(config.subnet), range=masked(config.range))


def check_network_spec(spec: NetworkSpec) -> None:
    """Check the spec of a new network."""
    name = spec.annotations.name
    labels = spec.annotations.labels
    if name.lower() in RESERVED_NAMES:
        raise PermissionDeniedError(f"{name} is a pre-defined network and cannot be created")
    check_name(name)
    _check_size("labels", labels)
    check_labels(labels)
    check_values(labels, Place.NETWORK)
    policy.check_network_labels(labels)
    if policy.mode_of(labels) is not policy.Mode.OPEN and (spec.ingress or is_local(spec)):
        raise InvalidArgumentError(
            "only overlay networks other than the ingress network can have a policy"
        )
    if PREDEFINED_LABEL in labels:
        raise PermissionDeniedError(
            f"label {PREDEFINED_LABEL} is for internally created predefined networks and cannot be"
            " applied by users"
        )
    if spec.ingress and spec.attachable:
        raise InvalidArgumentError("ingress network cannot be attachable")
    _check_driver(spec.driver_config)
    options = spec.driver_config.options if spec.driver_config else {}
    for key in options:
        if key in OPTIONS and (spec.ingress or is_local(spec)):
            raise InvalidArgumentError(
                f"option {key} is only for overlay networks other than the ingress network"
            )
    if driver_of(spec) == OVERLAY:
        vnis_of(spec.driver_config)
        _check_overlay_options(spec)
    elif spec.ingress:
        raise UnimplementedError(f"ingress network driver must be {OVERLAY}")
    elif driver_of(spec) == "host":
        raise PermissionDeniedError('only one instance of "host" network is allowed')
    if spec.network and is_local(spec):
        _check_config_from(spec)
    if spec.ipam is not None:
        driver = spec.ipam.driver or Driver()
        if driver.name not in {"", "default"}:
            raise InvalidArgumentError(f"ipam driver {driver.name} not found")
        _check_size("IPAM options", driver.options)
        check_subnets(spec.ipam.configs)


def _check_config_from(spec: NetworkSpec) -> None:
    """Reject settings that cannot be combined with ``--config-from``."""
    if spec.ipv6_enabled or spec.annotations.labels or (spec.ipam and spec.ipam.configs):
        raise PermissionDeniedError(
            "user specified configurations are not supported if the network depends on a"
            " configuration network"
        )
    if spec.driver_config and spec.driver_config.options:
        raise PermissionDeniedError(
            "network driver options are not supported if the network depends on a configuration"
            " network"
        )


def _check_size(what: str, content: Mapping[str, str]) -> None:
    size = sum(len(key.encode()) + len(value.encode()) for key, value in content.items())
    if len(content) > MAX_LABELS or size > MAX_LABEL_BYTES:
        raise InvalidArgumentError(
            f"{what}: at most {MAX_LABELS} are allowed, of {MAX_LABEL_BYTES} bytes in total"
        )


def _check_driver(driver: Driver | None) -> None:
    if driver is None:
        return
    if not driver.name:
        raise InvalidArgumentError("driver name: if driver is specified name is required")
    if driver.name != OVERLAY and driver.name not in LOCAL_DRIVERS:
        raise InvalidArgumentError(f"network driver {driver.name} not found")
    _check_size("driver options", driver.options)


def _check_overlay_options(spec: NetworkSpec) -> None:
    """Validate an overlay network's driver options, so that nodes do not fail on them later."""
    options = spec.driver_config.options if spec.driver_config else {}
    _check_unknown_options(options)
    check_values(options, Place.NETWORK_OPTION)
    parse_options(options)  # rejects conflicting options
    check_mtu(options, has_ipv6=spec.ipv6_enabled)
    bridging.check_spec(spec)


def check_mtu(options: Mapping[str, str], *, has_ipv6: bool) -> None:
    """Validate the MTU among an overlay network's driver options, if there is one."""
    if text := options.get(MTU_OPTION, ""):
        ip_version = 6 if has_ipv6 else 4
        minimum = MIN_MTU[ip_version]
        mtu = int(text) if text.isascii() and text.isdigit() and len(text) < 6 else -1
        if mtu and not minimum <= mtu <= MAX_MTU:
            raise InvalidArgumentError(
                f"{MTU_OPTION}={text:.20} is not a valid underlay MTU: specify a number of bytes in"
                f" {minimum}-{MAX_MTU}, or omit the option to detect it"
            )


def _check_unknown_options(options: Mapping[str, str]) -> None:
    """Refuse misspelt or misplaced security options, which would silently have no effect."""
    is_plain = options.get(ENCRYPTED_OPTION, "false").lower() in NO
    for key, value in options.items():
        if is_overlay_option(key):
            continue
        name = key.lower()
        if policy.is_policy_label(key, value):
            raise InvalidArgumentError(
                f"{key[:128]} is a label, not a driver option:"
                " use --label, or labels in a stack file"
            )
        encrypts = "encrypt" in name or get_close_matches(name, [ENCRYPTED_OPTION], cutoff=0.75)
        if encrypts and is_plain and value.lower() not in NO:
            raise InvalidArgumentError(
                f"overlay networks have no option {key[:128]!r}, so this one would not be"
                f" encrypted: use --opt {ENCRYPTED_OPTION}"
            )


def check_subnets(configs: tuple[IPAMConfig, ...]) -> None:
    if len(configs) > MAX_SUBNETS:
        raise InvalidArgumentError(f"a network may have at most {MAX_SUBNETS} subnets")
    subnets: list[Subnet] = []
    for config in configs:
        if not config.subnet:
            if config.range or config.gateway or config.reserved:
                raise InvalidArgumentError(
                    "ipam configuration: a range, gateway or reserved address needs its subnet"
                )
            continue
        subnet = parse_subnet(config.subnet)
        _check_subnet(config, subnet)
        for other in subnets:
            if subnet.version == other.version and subnet.overlaps(other):
                raise InvalidArgumentError(f"subnets {other} and {subnet} of one network overlap")
        if not is_any_subnet(subnet):
            subnets.append(subnet)


def _check_subnet(config: IPAMConfig, subnet: Subnet) -> None:
    longest = LONGEST_PREFIX[subnet.version]
    if subnet.prefixlen == 0:
        raise InvalidArgumentError(f"subnet {subnet} covers everything")
    if subnet.prefixlen > longest:
        raise InvalidArgumentError(f"subnet {subnet} is too small; use /{longest} or larger")
    if is_any_subnet(subnet):
        if config.range or config.gateway or config.reserved:
            raise InvalidArgumentError(
                f"ipam configuration: {subnet} means any subnet of that size, so a range, gateway"
                " or reserved address cannot be given"
            )
        return
    if subnet.is_multicast or subnet.is_loopback:
        raise InvalidArgumentError(f"subnet {subnet} is a multicast or loopback range")
    if config.range:
        part = parse_subnet(config.range)
        if part.network_address not in subnet or part.prefixlen < subnet.prefixlen:
            raise InvalidArgumentError(f"ip range {part} is not inside subnet {subnet}")
    if len(config.reserved) > MAX_RESERVED:
        raise InvalidArgumentError(f"a subnet may have at most {MAX_RESERVED} reserved addresses")
    if config.gateway:
        _check_member(subnet, "gateway", config.gateway)
    for name, text in config.reserved.items():
        _check_member(subnet, f"reserved address {name}", text)


def _check_member(subnet: Subnet, what: str, text: str) -> None:
    address = parse_address(text)
    if "/" in text:
        raise InvalidArgumentError(f"{what} {text} must be given without a prefix length")
    if address not in subnet:
        raise InvalidArgumentError(f"{what} {address} is not inside subnet {subnet}")
    broadcast = subnet.broadcast_address if subnet.version == 4 else None
    if address in {subnet.network_address, broadcast}:
        raise InvalidArgumentError(
            f"{what} {address} is the network or broadcast address of subnet {subnet}"
        )
