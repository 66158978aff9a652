"""Computes the resources that an object owns exclusively, which are called its claims.

These are names, VNIs, published ports, subnets and addresses.

Claims depend only on the object itself. The store checks them when a transaction is built, and
again on every manager when it is applied.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import lru_cache
from typing import TypeAlias

from manager.store.addresses import Subnet, parse_address, parse_subnet
from manager.store.tables import StoreObject
from swarm.contract import MAX_VNI, VNI_OPTION
from swarm.errors import InvalidArgumentError
from swarm.model import (
    Cluster,
    Config,
    Driver,
    Network,
    NetworkAttachment,
    Node,
    PublishMode,
    Secret,
    Service,
    Task,
    TaskState,
)

MIN_VNI = 2
"""Lowest VNI that a user can choose. The host's own tunnels often have VNI 1."""
FIRST_AUTOMATIC_VNI = 4096
MAX_VNIS = 256
"""Maximum number of VNIs per network."""

UniqueKey: TypeAlias = tuple[str, str | int] | tuple[str, str, int]
"""A value that only one object may own, such as ("vni", 4097) or ("port", "tcp", 80).

Names are in lower case: ("network", "web").
"""

NetworkAddress: TypeAlias = tuple[str, int, int]
"""An address on a network, as (network ID, IP version, address as an integer)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Claims:
    """The unique keys, subnets and addresses that one object owns exclusively."""

    keys: frozenset[UniqueKey] = frozenset()
    subnets: frozenset[Subnet] = frozenset()
    addresses: frozenset[NetworkAddress] = frozenset()
    requested: frozenset[tuple[int, int]] = frozenset()
    """The addresses that the user requested explicitly, as (IP version, integer) pairs."""


_NOTHING = Claims()


def claims_of(item: StoreObject | None) -> Claims:
    """Return the names, VNIs, ports, subnets and addresses that an object owns exclusively.

    Raises:
        InvalidArgumentError: an address, subnet or VNI is malformed.
    """
    match item:
        case Task():
            if not item.networks or not holds_addresses(item):
                return _NOTHING
            texts = (text for config in item.spec.networks for text in config.addresses if text)
            return Claims(
                addresses=frozenset(_addresses(item.networks)),
                requested=frozenset(map(_version_and_number, texts)),
            )
        case Node():
            return Claims(addresses=frozenset(_addresses(item.attachments)))
        case Network():
            return Claims(keys=frozenset(_network_keys(item)), subnets=_subnets(item))
        case Service():
            virtual_ips = item.endpoint.virtual_ips if item.endpoint else ()
            return Claims(
                keys=frozenset(_service_keys(item)),
                addresses=frozenset(
                    (vip.network_id, *_version_and_number(vip.addr))
                    for vip in virtual_ips
                    if vip.addr
                ),
            )
        case Cluster():
            return Claims(keys=frozenset(_name_key("cluster", item.spec.annotations.name)))
        case Secret(retired=False):
            return Claims(keys=frozenset(_name_key("secret", item.spec.annotations.name)))
        case Config(retired=False):
            return Claims(keys=frozenset(_name_key("config", item.spec.annotations.name)))
    return _NOTHING


def holds_addresses(task: Task) -> bool:
    """Return whether a task still owns its addresses, which it does until it has terminated.

    Source: SwarmKit counts tasks with state <= RUNNING as users of a network.
    """
    return task.status.state <= TaskState.RUNNING


def vnis_of(driver: Driver | None) -> tuple[int, ...]:
    """Return the VNIs in a driver's options, in order.

    Raises:
        InvalidArgumentError: not a list of different numbers from MIN_VNI to MAX_VNI.
    """
    text = driver.options.get(VNI_OPTION, "") if driver else ""
    return _parse_vnis(text) if text else ()


@lru_cache(maxsize=4096)
def _parse_vnis(text: str) -> tuple[int, ...]:
    parts = [part.strip() for part in text.split(",")]
    if len(parts) > MAX_VNIS:
        raise InvalidArgumentError(f"{VNI_OPTION} names more than {MAX_VNIS} VNIs")
    if not all(part.isascii() and part.isdigit() and len(part) <= 8 for part in parts):
        raise InvalidArgumentError(f"{VNI_OPTION} {text!r} is not a list of decimal VNIs")
    vnis = tuple(int(part) for part in parts)
    for vni in vnis:
        if not MIN_VNI <= vni <= MAX_VNI:
            raise InvalidArgumentError(f"VNI {vni} is not in {MIN_VNI}-{MAX_VNI}")
    if len(set(vnis)) != len(vnis):
        raise InvalidArgumentError(f"{VNI_OPTION} {text!r} names a VNI twice")
    return vnis


def _name_key(kind: str, name: str) -> Iterator[UniqueKey]:
    if name:
        yield kind, name.lower()


def _network_keys(network: Network) -> Iterator[UniqueKey]:
    for vni in vnis_of(network.driver_state):
        yield "vni", vni
    if network.pending_delete:
        return  # The name may already have been reused.
    yield from _name_key("network", network.spec.annotations.name)
    if network.spec.ingress:
        yield "ingress", ""


def _subnets(network: Network) -> frozenset[Subnet]:
    configs = network.ipam.configs if network.ipam else ()
    subnets = [parse_subnet(config.subnet) for config in configs if config.subnet]
    for number, one in enumerate(subnets):
        for other in subnets[:number]:
            if one.overlaps(other):
                raise InvalidArgumentError(f"subnets {other} and {one} of one network overlap")
    return frozenset(subnets)


def _service_keys(service: Service) -> Iterator[UniqueKey]:
    yield from _name_key("service", service.spec.annotations.name)
    for port in service.endpoint.ports if service.endpoint else ():
        if port.publish_mode is PublishMode.INGRESS and port.published_port:
            yield "port", port.protocol.name.lower(), port.published_port


def _addresses(attachments: Iterable[NetworkAttachment]) -> Iterator[NetworkAddress]:
    for attachment in attachments:
        for text in attachment.addresses:
            yield (attachment.network.id, *_version_and_number(text))


def _version_and_number(text: str) -> tuple[int, int]:
    address = parse_address(text)
    return address.version, int(address)
