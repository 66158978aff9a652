"""Checks that the host's libnftables understands the agent's rules."""

from __future__ import annotations

from typing import Final

from swarm.errors import HostError
from swarm.linux.nftables import Nftables
from swarm.reports.problems import Problem

MINIMUM: Final = "1.0.2"
"""Oldest supported version of libnftables."""


def version_problem() -> Problem | None:
    """Return a problem if libnftables is too old. This call blocks.

    A library that cannot be asked yields none, because its first real use gives a better error.
    """
    try:
        with Nftables() as nft:
            version = nft.version()
    except HostError:
        return None
    if not version or _numbers(version) >= _numbers(MINIMUM):
        return None
    return Problem(
        text=f"libnftables {version} is too old for virtual addresses, ports and policies",
        remedy=f"upgrade to nftables {MINIMUM} or newer, and restart the daemon",
    )


def _numbers(version: str) -> list[int]:
    return [int(part) for part in version.split(".")]
