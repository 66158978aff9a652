"""Reads the host addresses and the allowlist of a published port from its service's labels."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from swarm.settings import addressing, allowlists


def number_and_protocol(port: Mapping[str, Any]) -> tuple[int, str]:
    """Return the port number and protocol by which labels refer to a port in a service spec."""
    return port.get("PublishedPort") or port["TargetPort"], port["Protocol"]


def published_on(labels: Mapping[str, str], port: Mapping[str, Any]) -> list[str]:
    """Return the address prefixes on which a port is published. An empty list means all."""
    prefixes = addressing.parse_lenient(labels).prefixes_of(*number_and_protocol(port))
    return [addressing.show_prefix(prefix) for prefix in prefixes]


def clients_of(labels: Mapping[str, str], port: Mapping[str, Any]) -> list[str] | None:
    """Return the allowlist of a published port, or None if the port accepts every client."""
    prefixes = allowlists.clients_of(labels, *number_and_protocol(port))
    if prefixes is None:
        return None
    return [addressing.show_prefix(prefix) for prefix in prefixes]
