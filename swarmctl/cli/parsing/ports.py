"""Parses and formats published ports in Docker's syntax."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Any, Final

import click

from swarm.errors import InvalidArgumentError
from swarm.util.port_ranges import MAX_LISTED_PORTS, MAX_PORTS

Port = dict[str, Any]
"""A ``PortConfig`` of the Docker API.

A port that is restricted to certain host addresses has an extra ``Addresses`` key, which must be
moved to a label.
"""

MAX_SERVICE_PORTS: Final = MAX_PORTS

_SHORT_FORM: Final = re.compile(
    r"(?:(?P<address>\[[0-9a-fA-F:.]+(?:/\d+)?\]|\d+(?:\.\d+){3}(?:/\d+)?):(?=.*:))?"
    r"(?:(?P<published>\d*(?:-\d+)?):)?"
    r"(?P<target>\d+(?:-\d+)?)"
    r"(?:/(?P<protocol>\w+))?"
)
_LONG_FORM_KEYS: Final = frozenset({"target", "published", "protocol", "mode", "address"})


def container_ports(text: str) -> list[str]:
    """Parse a container's ``--publish`` value: ``[[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]``.

    The ports may be ranges, and the address may be a prefix.

    Returns:
        ``[ADDRESS:]PUBLISHED:TARGET/PROTOCOL`` for each port.
    """
    address, ports = _parse_short(text)
    if "/" in address:
        address = address.replace("[", "").replace("]", "")
    return [
        f"{address}{port['PublishedPort']}:{port['TargetPort']}/{port['Protocol']}"
        for port in ports
    ]


def show_container_port(text: str) -> str:
    """Convert ``[ADDRESS:]PUBLISHED:TARGET/PROTOCOL`` to the format that ``docker ps`` shows."""
    published, _, target = text.rpartition(":")
    address, _, number = published.rpartition(":")
    return f"{address or '0.0.0.0'}:{number}->{target}"


def service_ports(texts: Iterable[str]) -> tuple[Port, ...]:
    """Parse a service's ``--publish`` values, in the short or the long syntax.

    The short one is ``[[PREFIX:]PUBLISHED:]TARGET[/PROTOCOL]``. The long one is
    ``published=PORT,target=PORT,protocol=,mode=,address=``.
    """
    ports: list[Port] = []
    for text in texts:
        if "=" in text:
            ports += _parse_long(text)
            continue
        address, parsed = _parse_short(text)
        addresses = [address.removesuffix(":")] if address else []
        ports += [_restricted(port, addresses) for port in parsed]
    if len(ports) > MAX_SERVICE_PORTS:
        raise _invalid(f"a service can publish up to {MAX_SERVICE_PORTS} ports")
    if sum("Addresses" in port for port in ports) > MAX_LISTED_PORTS:
        raise _invalid(
            f"up to {MAX_LISTED_PORTS} ports can have their own addresses; restrict all of the"
            " service's ports with the label overswarm.publish=ADDRESS instead"
        )
    return tuple(ports)


def _parse_short(text: str) -> tuple[str, list[Port]]:
    match = _SHORT_FORM.fullmatch(text)
    if match is None:
        raise _invalid(f"{text!r} is not of the form [[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]")
    pairs = _pairs(text, match["target"], match["published"])
    protocol = _protocol(match["protocol"] or "tcp")
    address = f"{match['address']}:" if match["address"] else ""
    return address, [_config(protocol, *pair, "ingress") for pair in pairs]


def _pairs(text: str, target: str, published: str | None) -> list[tuple[int, int]]:
    """Pair each port of a target range with its published port, or with 0 if none is given."""
    targets = _range(target)
    numbers = _range(published) if published else [0] * len(targets)
    if len(numbers) != len(targets):
        raise _invalid(f"{text!r}: the ranges differ in length")
    return list(zip(targets, numbers, strict=True))


def _parse_long(text: str) -> list[Port]:
    fields: dict[str, str] = {}
    addresses = []
    for part in text.split(","):
        key, equals, value = part.partition("=")
        if key == "address":
            addresses.append(value)
            continue
        if key not in _LONG_FORM_KEYS or not equals or key in fields:
            raise _invalid(
                f"{text!r}: expected {', '.join(sorted(_LONG_FORM_KEYS))}, each once, not {part!r}"
            )
        fields[key] = value
    if "target" not in fields:
        raise _invalid(f"{text!r} has no target port")
    mode = fields.get("mode", "ingress")
    if mode not in {"ingress", "host"}:
        raise _invalid(f"{text!r}: mode must be ingress or host")
    published = fields.get("published")
    pairs = _pairs(text, fields["target"], None if published == "0" else published)
    protocol = _protocol(fields.get("protocol", "tcp"))
    return [_restricted(_config(protocol, *pair, mode), addresses) for pair in pairs]


def _restricted(port: Port, addresses: list[str]) -> Port:
    if not addresses:
        return port
    from swarm.settings.addressing import parse_prefixes, show_prefix

    try:
        prefixes = parse_prefixes(",".join(address.strip("[]") for address in addresses))
    except InvalidArgumentError as error:
        raise _invalid(str(error)) from error
    return port | {"Addresses": list(map(show_prefix, prefixes))}


def _config(protocol: str, target: int, published: int, mode: str) -> Port:
    return {
        "Protocol": protocol,
        "TargetPort": target,
        "PublishedPort": published,
        "PublishMode": mode,
    }


def matches_target(port: Mapping[str, Any], text: str) -> bool:
    """Return whether a port matches a ``--publish-rm`` value, written as for ``--publish``."""
    wanted = _by_target(text).get(port["TargetPort"])
    if wanted is None or port["Protocol"] != wanted["Protocol"]:
        return False
    if wanted["PublishedPort"] not in {0, port.get("PublishedPort")}:
        return False
    return "mode=" not in text or bool(wanted["PublishMode"] == port["PublishMode"])


@lru_cache(maxsize=1)
def _by_target(text: str) -> dict[int, Port]:
    """Parse a ``--publish-rm`` value once for all the ports with which it is compared."""
    return {port["TargetPort"]: port for port in service_ports([text])}


def _range(text: str) -> list[int]:
    first, dash, last = text.partition("-")
    low = _port(first)
    high = _port(last if dash else first)
    if low > high:
        raise _invalid(f"{text} is not a range of ports")
    return list(range(low, high + 1))


def _port(text: str) -> int:
    if not text.isascii() or not text.isdigit() or not 1 <= int(text[:6]) <= 65535:
        raise _invalid(f"{text!r} is not a port number")
    return int(text)


def _protocol(text: str) -> str:
    if text.lower() not in {"tcp", "udp", "sctp"}:
        raise _invalid(f"{text!r} is not tcp, udp or sctp")
    return text.lower()


def _invalid(text: str) -> click.BadParameter:
    return click.BadParameter(text, param_hint="--publish")
