"""Runs the doctor's checks of this host for a doctor on another node."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from typing import Final

from swarm.errors import HostError
from swarm.reports.facts import HostCheck

SECONDS: Final = 30.0
"""Time limit of the checks."""


async def check_host(data_path_port: int) -> tuple[HostCheck, ...]:
    """Run the checks in a process of their own, or raise HostError."""
    command = [sys.executable, "-P", "-m", "swarmctl.diagnose.local", str(data_path_port)]
    try:
        result = await asyncio.to_thread(
            subprocess.run, command, capture_output=True, text=True, timeout=SECONDS, check=False
        )
    except subprocess.TimeoutExpired as error:
        raise HostError(f"its checks have taken over {SECONDS:.0f} s") from error
    if result.returncode:
        reason = result.stderr.strip().rpartition("\n")[2]
        raise HostError(f"its checks have failed: {reason}")
    return tuple(HostCheck(**check) for check in json.loads(result.stdout))
