"""Explains a failed trace using the address settings of services. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from ipaddress import ip_address

from swarm.model import Service
from swarm.settings import addressing
from swarm.util.ip import IPAddress
from swarmctl.diagnose.check import Check, failed
from swarmctl.diagnose.paths.names import Names


def explain(check: Check, names: Names, port: int, services: Iterable[Service]) -> Check:
    """Refine a failed trace check if a service's address settings explain the failure."""
    if check.fault not in {"unknown-name", "outside"}:
        return check
    addresses = list(_addresses([names.target]))
    if names.resolved:
        addresses += _addresses(names.resolved.addresses)
    for service in services:
        for reason in _empty_slot(service, names.target, addresses):
            return reason
        for reason in _closed(service, addresses, port):
            return reason
    return check


def _empty_slot(service: Service, target: str, addresses: list[IPAddress]) -> Iterator[Check]:
    """Yield a failure if the target is the name or fixed address of a slot without a task."""
    spec = service.spec
    name = service.spec.annotations.name
    settings = addressing.parse_lenient(spec.annotations.labels)
    command = f"swarm service ps {name}"
    fix = f"'{command}' shows why"
    for address, slot in settings.fixed():
        if address in addresses:
            owner = f"slot {slot} of service {name}" if slot else f"service {name}"
            text = f"{address} is reserved for {owner}, which has no running task"
            yield failed("name", text, fix, "not-running").with_commands(command)
    label, _, number = target.rpartition(".")
    service_names = [name]
    for attachment in spec.task.networks or spec.networks:
        service_names += attachment.aliases
    if number.isdecimal() and label.lower() in map(str.lower, service_names):
        if not settings.early:
            fix += (
                f". With the label {addressing.DISCOVERY}=early, tasks have names before they are "
                "healthy"
            )
        yield failed(
            "name", f"slot {number} of service {name} has no running task", fix, "not-running"
        )


def _closed(service: Service, addresses: list[IPAddress], port: int) -> Iterator[Check]:
    """Yield a failure if the service publishes the port only on other host addresses."""
    spec = service.spec
    name = service.spec.annotations.name
    settings = addressing.parse_lenient(spec.annotations.labels)
    if not (port and addresses and spec.endpoint and service.endpoint):
        return
    for in_spec, actual in zip(spec.endpoint.ports, service.endpoint.ports, strict=False):
        if actual.published_port != port or actual.protocol.name != "TCP":
            continue
        prefixes = settings.prefixes(in_spec)
        is_listed = any(address in prefix for address in addresses for prefix in prefixes)
        if prefixes and not is_listed:
            yield failed(
                "outside",
                f"{addresses[0]} does not answer on port {port}, which service {name} publishes "
                f"only on {', '.join(map(addressing.show_prefix, prefixes))}",
                f"connect to such an address of a node, or to {name} on one of its networks",
                "outside",
            )


def _addresses(texts: Iterable[str]) -> Iterator[IPAddress]:
    for text in texts:
        try:
            yield ip_address(text)
        except ValueError:
            continue
