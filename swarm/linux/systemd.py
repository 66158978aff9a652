"""Reads the properties of systemd's units."""

from __future__ import annotations

import os
import subprocess
from collections import defaultdict
from typing import Final

from swarm.errors import HostError

TIMEOUT: Final = 30.0
"""Seconds to wait for systemd's answer."""


def show(pattern: str, *properties: str) -> list[dict[str, str]]:
    """Return properties of the units that match a name or pattern. This blocks.

    A missing property reads as "", and one with several values has a line for each. Times are in
    UTC. Raises HostError if systemd does not answer.
    """
    try:
        result = subprocess.run(
            ["systemctl", "show", f"--property={','.join(properties)}", "--", pattern],
            env=os.environ | {"TZ": "UTC", "LC_ALL": "C"},
            capture_output=True,
            timeout=TIMEOUT,
            check=False,
        )
    except (OSError, subprocess.SubprocessError) as error:
        raise HostError(f"cannot ask systemd about {pattern}: {error}") from error
    if result.returncode:
        raise HostError(f"cannot ask systemd about {pattern}: {os.fsdecode(result.stderr).strip()}")
    return [_parse(block) for block in os.fsdecode(result.stdout).split("\n\n")]


def _parse(block: str) -> dict[str, str]:
    unit: dict[str, str] = defaultdict(str)
    for line in block.splitlines():
        name, _, value = line.partition("=")
        unit[name] = f"{unit[name]}\n{value}" if name in unit else value
    return unit
