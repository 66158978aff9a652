"""Warnings about a service whose rules protect less than its owner may think."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from swarm import policy
from swarm.policy import Mode

MAX_LISTED: Final = 5


def without_effect(
    service: str, labels: Mapping[str, str], networks: Mapping[str, Mode]
) -> list[str]:
    """Return a warning if a service has rules, but networks (by name) that ignore them."""
    if policy.ALLOW not in labels:
        return []
    if not networks:
        return [f"the rules of {service} have no effect: it is on no overlay network"]
    return [
        f"network {name} is open, so the rules of {service} have no effect there. Deploying a stack"
        f" does not change an existing network: run 'swarm network update --policy enforce {name}'"
        for name, mode in networks.items()
        if mode is Mode.OPEN and Mode.ENFORCE not in networks.values()
    ] + [
        f"network {name} is open, so every container on it can reach {service}"
        for name, mode in networks.items()
        if mode is Mode.OPEN and Mode.ENFORCE in networks.values()
    ]


def published(service: str, ports: Sequence[int], modes: Iterable[Mode]) -> list[str]:
    """Return a warning if a service publishes ports (its target ports), which no policy covers."""
    if not ports or set(modes) <= {Mode.OPEN}:
        return []
    numbers = sorted(set(ports))
    listed = ", ".join(map(str, numbers[:MAX_LISTED])) + (", ..." if numbers[MAX_LISTED:] else "")
    text = (
        f"{service} publishes port {listed}, which the network's policy does not cover: a"
        " container that reaches the published address can connect without a rule"
    )
    return [text]
