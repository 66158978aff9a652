"""The output of release 0.2, which ``SWARM_OUTPUT=0.2`` restores for scripts written against it.

Later releases print Docker's values. ``tests/compat/test_outputs.py`` has both forms on record.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from swarm.errors import InvalidArgumentError

VARIABLE: Final = "SWARM_OUTPUT"
_CURRENT: Final = (
    "",
    "0.3",
    "0.4",
    "0.5",
    "0.6",
    "0.7",
    "0.8",
    "0.9",
    "0.10",
    "0.11",
    "0.12",
    "0.13",
    "0.14",
)
_PROTOCOLS: Final = ("tcp", "udp", "sctp")


def is_selected() -> bool:
    """Return whether ``SWARM_OUTPUT`` selects the 0.2 format. Raise if its value is unknown."""
    release = os.environ.get(VARIABLE, "")
    if release != "0.2" and release not in _CURRENT:
        raise InvalidArgumentError(
            f"{VARIABLE}={release!r:.40} is not a known output format:"
            " use 0.2 for the values of that release, or unset it"
        )
    return release == "0.2"


def port_ranges(ports: Iterable[Mapping[str, Any]]) -> Iterator[tuple[str, list[int], list[int]]]:
    """Group consecutive port mappings, yielding (protocol, published ports, target ports)."""
    ports = sorted(ports, key=lambda port: (port.get("PublishedPort", 0), port["TargetPort"]))
    for protocol in _PROTOCOLS:
        numbers: list[int] = []
        targets: list[int] = []
        for port in ports:
            if port["Protocol"] != protocol:
                continue
            number = port.get("PublishedPort", 0)
            target = port["TargetPort"]
            if numbers and (numbers[-1] + 1, targets[-1] + 1) != (number, target):
                yield protocol, numbers, targets
                numbers = []
                targets = []
            numbers.append(number)
            targets.append(target)
        if numbers:
            yield protocol, numbers, targets


def add_zero_durations(spec: Mapping[str, Any]) -> None:
    """Add the durations of a service's spec that the API omits if they are zero."""
    health = spec["TaskTemplate"].get("ContainerSpec", {}).get("Healthcheck", {})
    for key in ("Interval", "Timeout", "StartPeriod", "StartInterval"):
        health.setdefault(key, 0)
    for config in (spec.get("UpdateConfig", {}), spec.get("RollbackConfig", {})):
        config.setdefault("Delay", 0)
        config.setdefault("Monitor", 0)
