"""Limits and formatting for ranges of published ports."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

MAX_PORTS: Final = 17_000
"""Maximum number of ports that a service publishes: the 16,384 dynamic ports and some more."""

MAX_LISTED_PORTS: Final = 1024
"""Maximum number of a service's ports in host mode, or while a node lacks support for ranges."""


def consecutive(numbers: Iterable[int]) -> list[range]:
    """Sort port numbers and merge consecutive ones into ranges."""
    ranges: list[range] = []
    for number in sorted(set(numbers)):
        if ranges and ranges[-1].stop == number:
            ranges[-1] = range(ranges[-1].start, number + 1)
        else:
            ranges.append(range(number, number + 1))
    return ranges


def show_ranges(ports: Iterable[tuple[int, str]]) -> list[str]:
    """Format (number, protocol) pairs as ``80/tcp`` or ``10000-20000/udp``."""
    by_protocol: dict[str, list[int]] = {}
    for number, protocol in ports:
        by_protocol.setdefault(protocol, []).append(number)
    texts = []
    for protocol, numbers in by_protocol.items():
        for run in consecutive(numbers):
            end = f"-{run[-1]}" if len(run) > 1 else ""
            texts.append(f"{run[0]}{end}/{protocol}")
    return texts
