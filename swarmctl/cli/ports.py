"""Published ports, as docker writes them."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

import click

from swarm.model import PortConfig, PortProtocol, PublishMode

MAX_SERVICE_PORTS: Final = 1024

_SHORT_FORM: Final = re.compile(
    r"(?:(?P<address>\[[0-9a-fA-F:.]+\]|\d+(?:\.\d+){3}):(?=.*:))?"
    r"(?:(?P<published>\d*(?:-\d+)?):)?"
    r"(?P<target>\d+(?:-\d+)?)"
    r"(?:/(?P<protocol>\w+))?"
)
_LONG_FORM_KEYS: Final = frozenset({"target", "published", "protocol", "mode"})


def container_ports(text: str) -> list[str]:
    """Parse ``[[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]``, with single ports or ranges.

    Returns:
        ``[ADDRESS:]PUBLISHED:TARGET/PROTOCOL`` for each port.
    """
    address, ports = _parse_short(text)
    return [
        f"{address}{port.published_port}:{port.target_port}/{port.protocol.name.lower()}"
        for port in ports
    ]


def show_container_port(text: str) -> str:
    """Convert ``[ADDRESS:]PUBLISHED:TARGET/PROTOCOL`` into the form of ``docker ps``."""
    published, _, target = text.rpartition(":")
    address, _, number = published.rpartition(":")
    return f"{address or '0.0.0.0'}:{number}->{target}"


def service_ports(texts: Iterable[str]) -> tuple[PortConfig, ...]:
    """Parse ``[PUBLISHED:]TARGET[/PROTOCOL]`` or ``published=PORT,target=PORT,protocol=...,mode=...``."""
    ports: list[PortConfig] = []
    for text in texts:
        if "=" in text:
            ports.append(_parse_long(text))
            continue
        address, found = _parse_short(text)
        if address:
            raise _invalid(f"{text!r}: services cannot publish a port on a single address")
        ports += found
    if len(ports) > MAX_SERVICE_PORTS:
        raise _invalid(f"a service can publish up to {MAX_SERVICE_PORTS} ports")
    return tuple(ports)


def _parse_short(text: str) -> tuple[str, list[PortConfig]]:
    found = _SHORT_FORM.fullmatch(text)
    if found is None:
        raise _invalid(f"{text!r} is not of the form [[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]")
    targets = _range(found["target"])
    published = _range(found["published"]) if found["published"] else [0] * len(targets)
    if len(published) != len(targets):
        raise _invalid(f"{text!r}: the ranges differ in length")
    protocol = _protocol(found["protocol"] or "tcp")
    address = f"{found['address']}:" if found["address"] else ""
    return address, [
        PortConfig(protocol=protocol, target_port=target, published_port=port)
        for target, port in zip(targets, published, strict=True)
    ]


def _parse_long(text: str) -> PortConfig:
    fields: dict[str, str] = {}
    for part in text.split(","):
        key, equals, value = part.partition("=")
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
    return PortConfig(
        protocol=_protocol(fields.get("protocol", "tcp")),
        target_port=_port(fields["target"]),
        published_port=_port(fields["published"]) if fields.get("published") else 0,
        publish_mode=PublishMode[mode.upper()],
    )


def matches_target(port: PortConfig, text: str) -> bool:
    """Return whether ``--publish-rm TARGET[/PROTOCOL]`` means this port."""
    target, _, protocol = text.partition("/")
    return (port.target_port, port.protocol) == (_port(target), _protocol(protocol or "tcp"))


def _range(text: str) -> list[int]:
    first, _, last = text.partition("-")
    low, high = _port(first), _port(last or first)
    if low > high:
        raise _invalid(f"{text} is not a range of ports")
    return list(range(low, high + 1))


def _port(text: str) -> int:
    if not text.isascii() or not text.isdigit() or not 1 <= int(text[:6]) <= 65535:
        raise _invalid(f"{text!r} is not a port number")
    return int(text)


def _protocol(text: str) -> PortProtocol:
    try:
        return PortProtocol[text.upper()]
    except KeyError:
        raise _invalid(f"{text!r} is not tcp, udp or sctp") from None


def _invalid(text: str) -> click.BadParameter:
    return click.BadParameter(text, param_hint="--publish")
