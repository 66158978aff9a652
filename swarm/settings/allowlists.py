"""Parses the allowlists of published ports: the labels ``overswarm.clients[.PORT[/PROTOCOL]]``.

``PORT`` may be a range, such as ``10000-20000``.

Stored data: before 0.14, these labels could have a value that does not resemble an allowlist, such
as ``acme``. It is ignored: :func:`is_setting` selects the labels that nodes enforce.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import lru_cache
from ipaddress import ip_address, ip_network
from typing import Final, NamedTuple, TypeAlias

from swarm.errors import InvalidArgumentError
from swarm.model import Endpoint, PortConfig, PublishMode, ServiceSpec
from swarm.settings import label_intent
from swarm.settings.addressing import is_address_like, port_key, show_prefix
from swarm.util.ip import IPAddress, IPNetwork

CLIENTS: Final = "overswarm.clients"
ANY: Final = "any"
NONE: Final = "none"

MAX_CLIENTS: Final = 256
"""Maximum number of addresses and prefixes in one allowlist."""

MAX_RANGES: Final = 64
"""Maximum number of a service's allowlists that name a range of ports."""

Allowlist: TypeAlias = tuple[IPNetwork, ...] | None
"""The client prefixes that may use a port, or None if every client may."""

_KEY: Final = re.compile(rf"{re.escape(CLIENTS)}(?:\.[1-9][0-9]{{0,4}}(?:/(?:tcp|udp|sctp))?)?")
_NUMBER: Final = "([1-9][0-9]{0,4})"
_RANGE_KEY: Final = re.compile(rf"{re.escape(CLIENTS)}\.{_NUMBER}-{_NUMBER}(?:/(tcp|udp|sctp))?")


class _Range(NamedTuple):
    """The ports that a label key names. An empty protocol stands for all."""

    key: str
    first: int
    last: int
    protocol: str

    def covers(self, first: int, last: int, protocol: str) -> bool:
        return self.first <= first and last <= self.last and self.protocol in {"", protocol}


@lru_cache(maxsize=64)
def _ranges(keys: tuple[str, ...]) -> tuple[_Range, ...]:
    """Return the port ranges that label keys name, most specific first."""
    ranges = []
    for match in filter(None, map(_RANGE_KEY.fullmatch, keys)):
        first, last = sorted((int(match[1]), int(match[2])))
        ranges.append(_Range(match[0], first, last, match[3] or ""))
    ranges.sort(key=lambda ports: (ports.last - ports.first, not ports.protocol, ports.key))
    return tuple(ranges)


def range_keys(labels: Mapping[str, str]) -> list[str]:
    """Return the keys of the allowlists that name a range of ports."""
    keys = (ports.key for ports in _ranges(tuple(labels)))
    return [key for key in keys if is_setting(key, labels[key])]


def is_setting(key: str, value: str) -> bool:
    """Return whether nodes enforce a label as an allowlist. An invalid one admits nobody."""
    if key != CLIENTS and not key.startswith(f"{CLIENTS}."):
        return False
    return any(entry.lower() in {ANY, NONE} or is_address_like(entry) for entry in _entries(value))


def parse_label(key: str, value: str) -> Allowlist:
    """Parse an allowlist label, or raise InvalidArgumentError."""
    if match := _RANGE_KEY.fullmatch(key):
        if not int(match[1]) <= int(match[2]) <= 65535:
            raise InvalidArgumentError(f"label {key}: write the range as LOW-HIGH, up to 65535")
    elif not _KEY.fullmatch(key):
        raise InvalidArgumentError(
            f"label {key[:80]!r} is unknown: write {CLIENTS}[.PORT[/tcp|udp|sctp]]=PREFIX,..."
        )
    try:
        return _parse(value)
    except InvalidArgumentError as error:
        raise InvalidArgumentError(f"label {key}: {error}") from None


def parse_lenient(text: str) -> Allowlist:
    """Parse an allowlist that may not have been validated. An invalid one admits nobody."""
    try:
        return _parse(text)
    except InvalidArgumentError:
        return ()


def show(clients: Allowlist) -> str:
    """Format an allowlist as a label value."""
    if clients is None:
        return ANY
    return ", ".join(map(show_prefix, clients)) or NONE


@lru_cache(maxsize=64)
def intersection(first: str, second: str) -> str:
    """Return the label value that admits only the clients that both values admit."""
    ones, others = parse_lenient(first), parse_lenient(second)
    if ones is None or others is None:
        return second if ones is None else first
    common = []
    for one, other in itertools.product(ones, others):
        if one.network_address in other or other.network_address in one:
            common.append(one if one.prefixlen > other.prefixlen else other)
    return show(tuple(dict.fromkeys(common)))


def admits(clients: Allowlist, address: IPAddress) -> bool:
    return clients is None or any(address in prefix for prefix in clients)


def keys_for(number: int, protocol: str, labels: Collection[str] = ()) -> tuple[str, ...]:
    """Return the allowlist label keys that can apply to a port, most specific first.

    They include the keys in ``labels`` that name a range with this port.
    """
    ranges = enclosing_keys(labels, number, number, protocol)
    return f"{CLIENTS}.{number}/{protocol}", f"{CLIENTS}.{number}", *ranges, CLIENTS


def enclosing_keys(labels: Collection[str], first: int, last: int, protocol: str) -> list[str]:
    """Return the keys of the ranges that contain all of the given ports, most specific first."""
    return [ports.key for ports in _ranges(tuple(labels)) if ports.covers(first, last, protocol)]


def key_of(labels: Mapping[str, str], number: int, protocol: str) -> str:
    """Return the key of the allowlist label that applies to a port, or an empty string."""
    for key in keys_for(number, protocol, labels):
        if key in labels and is_setting(key, labels[key]):
            return key
    return ""


def clients_of(labels: Mapping[str, str], number: int, protocol: str) -> Allowlist:
    key = key_of(labels, number, protocol)
    return parse_lenient(labels[key]) if key else None


def effective_key(spec: ServiceSpec) -> str:
    """Return the key of an allowlist that restricts any port of a service, or an empty string."""
    labels = spec.annotations.labels
    ports = spec.endpoint.ports if spec.endpoint else ()
    if not any(key.startswith(CLIENTS) for key in labels):
        return ""
    for number, protocol in map(port_key, ports):
        if clients_of(labels, number, protocol) is not None:
            return key_of(labels, number, protocol)
    return ""


def named_ports(endpoint: Endpoint | None) -> Iterator[tuple[PortConfig, tuple[int, str]]]:
    """Yield each allocated port with the number and protocol that identify it in labels.

    A port whose published number was chosen by the managers is identified by its target port.
    """
    if endpoint is None:
        return
    in_spec = {(port.protocol, port.published_port) for port in (endpoint.spec or endpoint).ports}
    for port in endpoint.ports:
        if not port.published_port:
            continue
        number, protocol = port_key(port)
        if (port.protocol, port.published_port) not in in_spec:
            number = port.target_port
        yield port, (number, protocol)


def errors(
    labels: Mapping[str, str], ports: Sequence[PortConfig], local_networks: Collection[str] = ()
) -> Iterator[str]:
    """Yield an error for each allowlist label that is invalid or cannot be enforced.

    ``local_networks`` has the drivers of the service's networks other than overlay.
    """
    ranges = _ranges(tuple(range_keys(labels)))
    if len(ranges) > MAX_RANGES:
        yield f"at most {MAX_RANGES} {CLIENTS} labels can name a range of ports"
        return
    yield from _overlaps(ranges)
    known: set[str] = set()
    for port in ports:
        known.update(keys_for(*port_key(port), labels))
    is_exposed = bool(ports) or "host" in local_networks
    for key, value in sorted(labels.items()):
        names_a_port = key in known and key != CLIENTS
        if not (names_a_port or is_setting(key, value)):
            continue
        try:
            parse_label(key, value)
        except InvalidArgumentError as error:
            yield str(error)
            continue
        if key not in known and is_exposed:
            port_name = f"port {key.removeprefix(f'{CLIENTS}.')}" if key != CLIENTS else "any port"
            yield (
                f"label {key}: the service does not publish {port_name}; name the published port,"
                " or remove the label"
            )
    for port in ports:
        if clients_of(labels, *port_key(port)) is None:
            continue
        if reason := _why_unenforceable(port, local_networks):
            yield f"label {key_of(labels, *port_key(port))}: {reason}"


def _overlaps(ranges: Sequence[_Range]) -> Iterator[str]:
    """Yield an error for each pair of ranges that share ports, unless one contains the other."""
    for narrow, wide in itertools.combinations(ranges, 2):
        if narrow.protocol and wide.protocol and narrow.protocol != wide.protocol:
            continue
        has_first = wide.first <= narrow.first <= wide.last
        has_last = wide.first <= narrow.last <= wide.last
        if has_first != has_last:
            yield (
                f"labels {narrow.key} and {wide.key} overlap: separate the ranges, or put one"
                " inside the other"
            )


def _why_unenforceable(port: PortConfig, local_networks: Collection[str]) -> str:
    is_host_mode = port.publish_mode is PublishMode.HOST
    target = port.target_port
    if is_host_mode and not port.published_port:
        return (
            f"host-mode port {target} would be open before its number is known; choose the"
            " published port"
        )
    if "host" in local_networks and (not is_host_mode or port.published_port != target):
        return (
            f"on the host's network, clients reach port {target} directly; publish it with"
            f" mode=host,published={target},target={target}"
        )
    if {"macvlan", "ipvlan"}.intersection(local_networks):
        return (
            "clients on a macvlan or ipvlan network bypass the node's filter; remove that network"
            " or the label"
        )
    return ""


def _entries(text: str) -> list[str]:
    return text.replace(",", " ").split()


@lru_cache(maxsize=256)
def _parse(text: str) -> Allowlist:
    entries = _entries(text)
    if not entries:
        raise InvalidArgumentError(f"the list is empty; give addresses, '{NONE}' or '{ANY}'")
    if len(entries) > MAX_CLIENTS:
        raise InvalidArgumentError(f"a list can have at most {MAX_CLIENTS} addresses and prefixes")
    if len(entries) == 1 and entries[0].lower() in {ANY, NONE}:
        return None if entries[0].lower() == ANY else ()
    return tuple(dict.fromkeys(map(_prefix, entries)))


def _prefix(text: str) -> IPNetwork:
    try:
        prefix = ip_network(text, strict=False)
        first = ip_address(text.partition("/")[0])
    except ValueError:
        raise InvalidArgumentError(label_intent.explain_invalid_prefix(text)) from None
    if "%" in text:
        raise InvalidArgumentError(f"{text[:60]!r} names an interface: leave that out")
    if getattr(first, "ipv4_mapped", None):
        raise InvalidArgumentError(f"{text} is an IPv4-mapped address: write it as IPv4")
    if first != prefix.network_address:
        raise InvalidArgumentError(f"{text} has host bits set: write {prefix} or {first}")
    if first.is_unspecified and "/" not in text:
        raise InvalidArgumentError(f"no client has the address {text}: write {text}/0 for all")
    return prefix
