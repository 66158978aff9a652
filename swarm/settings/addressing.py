"""Labels that set the addresses and names of a service.

Lists are separated by commas. No label names a network: subnets never overlap, so an address
identifies its network.

Stored data: before 0.14, a label could have an unknown key or the wrong kind of value, such as
``overswarm.vip=gold``. It is ignored.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from ipaddress import ip_address, ip_network
from typing import Final

from swarm.errors import InvalidArgumentError
from swarm.model import PortConfig
from swarm.settings import label_intent
from swarm.settings.label_values import is_on
from swarm.util.ip import IPAddress, IPNetwork

PUBLISH: Final = "overswarm.publish"
VIP: Final = "overswarm.vip"
ADDRESS: Final = "overswarm.address"
DISCOVERY: Final = "overswarm.discovery"
SRV: Final = "overswarm.srv"
FAMILIES: Final = (PUBLISH, VIP, ADDRESS, DISCOVERY, SRV)

FALLBACK: Final = "overswarm.discovery.fallback"
"""Boolean label: a name that no healthy task has leads to the starting ones.

It is not a value of :data:`DISCOVERY`, whose changes replace tasks.
"""

MAX_PREFIXES: Final = 16
"""Maximum number of host address ranges on which one port can be published."""
MAX_NAMED_PORTS: Final = 64

_PROTOCOL: Final = "(?:/(tcp|udp|sctp))?"
_PUBLISH_KEY: Final = re.compile(rf"{re.escape(PUBLISH)}(?:\.([1-9][0-9]{{0,4}}){_PROTOCOL})?")
_ADDRESS_KEY: Final = re.compile(rf"{re.escape(ADDRESS)}\.([1-9][0-9]{{0,6}})")
_SRV_KEY: Final = re.compile(rf"{re.escape(SRV)}\.([a-z][a-z0-9-]{{0,61}}){_PROTOCOL}")
_ADDRESS_LIKE: Final = re.compile(r"\s*(?:\d+\.\d+\.\d|\[?[\da-fA-F]*:[\da-fA-F]*:)")
_EVERYWHERE: Final = frozenset({ip_network("0.0.0.0/0"), ip_network("::/0")})


@dataclass(frozen=True, slots=True, kw_only=True)
class Addressing:
    """The address and DNS settings parsed from a service's labels.

    Attributes:
        publish: prefixes by port number (0 for all ports) and protocol (empty for all protocols).
        virtual_ips: the chosen virtual addresses.
        slots: the chosen addresses of each slot.
        early: whether tasks appear in DNS before they are healthy.
        named_ports: port numbers by name and protocol.
    """

    publish: Mapping[tuple[int, str], tuple[IPNetwork, ...]] = field(default_factory=dict)
    virtual_ips: tuple[IPAddress, ...] = ()
    slots: Mapping[int, tuple[IPAddress, ...]] = field(default_factory=dict)
    early: bool = False
    named_ports: Mapping[tuple[str, str], int] = field(default_factory=dict)

    def prefixes(self, port: PortConfig) -> tuple[IPNetwork, ...]:
        """Return the host address ranges on which a port is published. Empty means all."""
        return self.prefixes_of(*port_key(port))

    def prefixes_of(self, number: int, protocol: str) -> tuple[IPNetwork, ...]:
        """Return a port's host address ranges, given its number and protocol. Empty means all."""
        for key in ((number, protocol), (number, ""), (0, "")):
            if key in self.publish:
                return () if _EVERYWHERE.issubset(self.publish[key]) else self.publish[key]
        return ()

    def fixed(self) -> Iterator[tuple[IPAddress, int]]:
        """Yield each user-assigned address with its replica slot, or 0 for a virtual address."""
        for slot, addresses in ((0, self.virtual_ips), *self.slots.items()):
            for address in addresses:
                yield address, slot


NONE: Final = Addressing()


def port_key(port: PortConfig) -> tuple[int, str]:
    """Return the number and protocol that identify a port in label keys.

    The number is the published port, or the target port if the managers choose the published one.
    """
    return port.published_port or port.target_port, port.protocol.name.lower()


def is_address_like(value: str) -> bool:
    """Return whether a label's value begins like an IP address, valid or not."""
    return bool(_ADDRESS_LIKE.match(value))


def is_publish_key(key: str) -> bool:
    return bool(_PUBLISH_KEY.fullmatch(key))


def own_labels(labels: Mapping[str, str]) -> tuple[tuple[str, str], ...]:
    """Return a service's address and DNS labels, sorted and not yet validated."""
    settings = []
    for key, value in labels.items():
        if key.startswith(FAMILIES) and is_setting(key, value):
            settings.append((key, value))
    return tuple(sorted(settings))


def is_setting(key: str, value: str) -> bool:
    """Return whether a label has a known key and the right kind of value."""
    if key == DISCOVERY:
        return value in {"early", "healthy"}
    if _SRV_KEY.fullmatch(key):
        return value.isdecimal()
    has_addresses = key == VIP or _ADDRESS_KEY.fullmatch(key) or is_publish_key(key)
    return bool(has_addresses) and is_address_like(value)


def parse(labels: Mapping[str, str], *, has_ports: bool = True) -> Addressing:
    """Parse a service's address and DNS labels.

    Raises:
        InvalidArgumentError: a setting or a restriction of published ports is invalid.
    """
    own = own_labels(labels)
    if has_ports:
        for key, value in labels.items():
            if key.startswith(PUBLISH) and (is_publish_key(key) or is_address_like(value)):
                check_setting(key, value)
    return _parse(own) if own else NONE


def check_setting(key: str, value: str) -> None:
    """Raise InvalidArgumentError unless a label is a valid setting."""
    _parse(((key, value),))


def parse_lenient(labels: Mapping[str, str]) -> Addressing:
    """Parse unvalidated address labels, returning the defaults if any of them is invalid.

    Never use the result to open a port, because an invalid restriction would be lost.
    """
    try:
        return parse(labels, has_ports=False)
    except InvalidArgumentError:
        return NONE


def has_fallback(labels: Mapping[str, str]) -> bool:
    """Return whether a service's starting tasks can be reached while it has no healthy one."""
    return is_on(labels, FALLBACK)


def parse_prefixes(text: str) -> tuple[IPNetwork, ...]:
    """Parse a comma-separated list of IP prefixes and addresses.

    ``0.0.0.0`` and ``::`` mean all addresses of their IP version.

    Raises:
        InvalidArgumentError: the list is invalid or too long.
    """
    parts = [part.strip() for part in text.split(",")]
    if len(parts) > MAX_PREFIXES:
        raise InvalidArgumentError(f"a port can be published on at most {MAX_PREFIXES} prefixes")
    return tuple(dict.fromkeys(map(_prefix, parts)))


def show_prefix(prefix: IPNetwork) -> str:
    """Format an IP prefix, omitting the length for a single address."""
    if prefix.num_addresses == 1:
        return str(prefix.network_address)
    return str(prefix)


@lru_cache(maxsize=256)
def _parse(labels: tuple[tuple[str, str], ...]) -> Addressing:
    publish: dict[tuple[int, str], tuple[IPNetwork, ...]] = {}
    slots: dict[int, tuple[IPAddress, ...]] = {}
    named_ports: dict[tuple[str, str], int] = {}
    virtual_ips: tuple[IPAddress, ...] = ()
    for key, value in labels:
        try:
            if match := _PUBLISH_KEY.fullmatch(key):
                publish[int(match[1] or 0), match[2] or ""] = parse_prefixes(value)
            elif match := _ADDRESS_KEY.fullmatch(key):
                slots[int(match[1])] = _addresses(value)
            elif match := _SRV_KEY.fullmatch(key):
                named_ports[match[1], match[2] or "tcp"] = _port(value)
            elif key == VIP:
                virtual_ips = _addresses(value)
            else:
                _check_discovery(key, value)
        except InvalidArgumentError as error:
            raise InvalidArgumentError(f"label {key[:80]}: {error}") from None
    if len(named_ports) > MAX_NAMED_PORTS:
        raise InvalidArgumentError(f"a service can have at most {MAX_NAMED_PORTS} {SRV} labels")
    early = (DISCOVERY, "early") in labels
    return Addressing(
        publish=publish, virtual_ips=virtual_ips, slots=slots, early=early, named_ports=named_ports
    )


def _check_discovery(key: str, value: str) -> None:
    if key != DISCOVERY:
        raise InvalidArgumentError(
            f"unknown label; use {PUBLISH}[.PORT[/PROTOCOL]], {VIP}, {ADDRESS}.SLOT (from 1),"
            f" {DISCOVERY} or {SRV}.NAME[/PROTOCOL]"
        )
    if value not in {"early", "healthy"}:
        raise InvalidArgumentError(f"the value must be 'early' or 'healthy', not {value[:60]!r}")


def _prefix(text: str) -> IPNetwork:
    try:
        prefix = ip_network(text, strict=False)
        first = ip_address(text.partition("/")[0])
    except ValueError:
        raise InvalidArgumentError(label_intent.explain_invalid_prefix(text)) from None
    if "%" in text or prefix.is_multicast or (prefix.version == 6 and prefix.is_link_local):
        raise InvalidArgumentError(f"cannot publish on {text[:60]}: it is link-local or multicast")
    if getattr(first, "ipv4_mapped", None):
        raise InvalidArgumentError(f"{text} is an IPv4-mapped address: write it as IPv4")
    if first != prefix.network_address:
        raise InvalidArgumentError(f"{text} has host bits set: write {prefix} or {first}")
    return ip_network((first, 0)) if first.is_unspecified and "/" not in text else prefix


def _addresses(text: str) -> tuple[IPAddress, ...]:
    return tuple(_address(part.strip()) for part in text.split(","))


def _address(text: str) -> IPAddress:
    try:
        if "%" not in text:
            return ip_address(text)
    except ValueError:
        pass
    raise InvalidArgumentError(f"{text[:60]!r} is not an IP address")


def _port(text: str) -> int:
    if not (text.isascii() and text.isdecimal() and len(text) < 6 and 0 < int(text) < 65536):
        raise InvalidArgumentError(f"{text[:60]!r} is not a port number")
    return int(text)
