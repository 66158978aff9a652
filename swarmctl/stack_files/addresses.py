"""Moves the host addresses of a stack's ports into labels. This module does no I/O.

What is malformed stays as it is, for the docker command to refuse.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from ipaddress import ip_address
from typing import Any, Final, NamedTuple

from swarm.errors import InvalidArgumentError
from swarm.settings.addressing import PUBLISH

Interpolate = Callable[[Collection[str]], Mapping[str, str]]
"""Returns what each of some texts becomes once its variables are replaced."""

_PORTS: Final = r"\d{1,5}(?:-\d{1,5})?"
_SHORT: Final = re.compile(
    rf"(?:(?:(?P<host_ip>.*):)?(?P<published>{_PORTS})?:)?"
    rf"(?P<target>{_PORTS})(?:/(?P<protocol>\w*))?",
    re.ASCII,
)
_FIELDS: Final = ("host_ip", "published", "target", "protocol")


class _Port(NamedTuple):
    """A port as labels name it: by its published number, or else by its target."""

    number: int
    protocol: str
    is_fixed: bool


class _Entry(NamedTuple):
    """An item of ``ports``: its host address, if it has one, and the item without that."""

    address: str
    rest: Any
    ports: Sequence[_Port] = ()


def with_labels(documents: Sequence[Any], interpolate: Interpolate) -> list[Any]:
    """Return the documents of a stack's files, with changed copies of those that name addresses.

    Raises:
        InvalidArgumentError: the labels cannot express the addresses.
    """
    services = [_mapping(document, "services") for document in documents]
    items = [item for file in services for service in file.values() for item in _items(service)]
    variable = {text for item in items for text in _texts(item) if "$" in text}
    values = interpolate(variable) if variable else {}
    for name in dict.fromkeys(name for file in services for name in file):
        entries = [[_entry(item, values) for item in _items(file.get(name))] for file in services]
        own = {key for file in services for key in _label_keys(file.get(name))}
        labels = dict(_labels(name, entries, own))
        for index, listed in enumerate(entries):
            if [entry.rest for entry in listed] != _items(services[index].get(name)):
                service = _rewritten(services[index][name], listed, labels)
                services[index] = {**services[index], name: service}
    return [
        document if file == _mapping(document, "services") else {**document, "services": file}
        for document, file in zip(documents, services, strict=True)
    ]


def _mapping(parent: Any, key: str) -> dict[str, Any]:
    value = parent.get(key) if isinstance(parent, dict) else None
    return value if isinstance(value, dict) else {}


def _items(service: Any) -> list[Any]:
    ports = service.get("ports") if isinstance(service, dict) else None
    return ports if isinstance(ports, list) else []


def _texts(item: Any) -> list[str]:
    values = map(item.get, _FIELDS) if isinstance(item, dict) else [item]
    return [value for value in values if isinstance(value, str)]


def _label_keys(service: Any) -> list[str]:
    labels = _mapping(service, "deploy").get("labels", ())
    return [str(label).partition("=")[0] for label in labels]


def _entry(item: Any, values: Mapping[str, str]) -> _Entry:
    def resolved(value: object) -> str:
        return values.get(value, value) if isinstance(value, str) else ""

    rest: Any
    if isinstance(item, dict):
        address, published, target, protocol = (resolved(item.get(key)) for key in _FIELDS)
        rest = {key: value for key, value in item.items() if key != "host_ip"}
    elif match := _SHORT.fullmatch(resolved(item)):
        address, published, target, protocol = (match[key] or "" for key in _FIELDS)
        rest = f"{published}:{target}/{protocol or 'tcp'}".removeprefix(":")
    else:
        return _Entry("", item)
    try:
        host = ip_address(address.strip("[]") or "::")
    except ValueError:
        return _Entry("", item)
    if host.is_unspecified and not isinstance(item, dict):
        rest = item
    is_fixed = bool(published.strip("0"))
    numbers = published if is_fixed else target
    if not re.fullmatch(_PORTS, numbers, re.ASCII):
        return _Entry("", item)
    first, _, last = numbers.partition("-")
    protocol = protocol.lower() or "tcp"
    ports = [_Port(n, protocol, is_fixed) for n in range(int(first), int(last or first) + 1)]
    return _Entry("" if host.is_unspecified else str(host), rest, ports)


def _labels(
    service: str, files: Sequence[Sequence[_Entry]], own: Collection[str]
) -> Iterator[tuple[str, str]]:
    """Yield a label for each port that has addresses, unless one of its ``own`` names the port."""
    addresses: dict[_Port, set[str]] = {}
    for entries in files:
        in_file: dict[_Port, set[str]] = {}
        for entry in entries:
            for port in entry.ports:
                in_file.setdefault(port, set()).add(entry.address)
        addresses |= in_file  # A later file replaces a port, as for the docker command.
    for port, hosts in addresses.items():
        name = f"{port.number}/{port.protocol}"
        if not any(hosts) or f"{PUBLISH}.{port.number}" in own or f"{PUBLISH}.{name}" in own:
            continue
        if "" in hosts or addresses.get(port._replace(is_fixed=not port.is_fixed), hosts) != hosts:
            raise InvalidArgumentError(
                f"service {service}: ports has entries for {name} that disagree about its host"
                " addresses: give each its own published port"
            )
        yield f"{PUBLISH}.{name}", ", ".join(sorted(hosts))


def _rewritten(
    service: dict[str, Any], entries: Sequence[_Entry], labels: Mapping[str, str]
) -> dict[str, Any]:
    ports = []
    for entry in entries:
        if entry.rest not in ports:  # A port with several addresses has several entries.
            ports.append(entry.rest)
    deploy = _mapping(service, "deploy")
    own = deploy.get("labels")
    merged: object = {**_mapping(deploy, "labels"), **labels}
    if isinstance(own, list):
        merged = [*own, *map("=".join, labels.items())]
    return {**service, "ports": ports, "deploy": {**deploy, "labels": merged}}
