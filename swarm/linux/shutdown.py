"""Asks the init system whether the host is shutting down."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Final

from swarm.timing import ANNOUNCE_TIMEOUT

INIT_NAME: Final = Path("/proc/1/comm")

SYSTEMD: Final = Path("/run/systemd/system")
"""A directory that exists if the host was booted with systemd."""

_STAYING_UP: Final = frozenset({"initializing", "starting", "running", "degraded", "maintenance"})


def is_shutting_down() -> bool | None:
    """Return None if the init system does not answer. This blocks."""
    try:
        if not SYSTEMD.is_dir():
            return _output_of("runlevel").endswith((" 0", " 6"))
        # This program replaces systemd for the last phase. The kernel truncates its name.
        if INIT_NAME.read_text().startswith("systemd-shut"):
            return True
        state = _output_of("systemctl", "is-system-running")
    except FileNotFoundError:
        return False  # There is no init system to ask.
    except (OSError, subprocess.TimeoutExpired):
        return None
    if state == "stopping":
        return True
    return False if state in _STAYING_UP else None


def _output_of(*command: str) -> str:
    result = subprocess.run(
        command, capture_output=True, text=True, timeout=ANNOUNCE_TIMEOUT, check=False
    )
    return result.stdout.strip()
