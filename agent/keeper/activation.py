"""Keeps systemd from starting a daemon that the operator has stopped.

When a container ends, Docker calls its network plugin, and ``swarm.socket`` would then start the
daemon. So the keeper stops that unit before it stops a task. ``swarm.service`` wants the socket, so
starting the daemon brings it back.
"""

from __future__ import annotations

import os
import subprocess
from typing import Final

import structlog

SOCKET_UNIT: Final = "swarm.socket"
SERVICE_UNIT: Final = "swarm.service"

SYSTEMD_TIMEOUT: Final = 5.0
"""Seconds that a stop order waits for each answer of systemd."""

log = structlog.get_logger(component="keeper")


class SocketActivation:
    """The socket unit of the daemon with the PID ``daemon``, whose environment this process has."""

    def __init__(self, daemon: int) -> None:
        units = os.environ.get("LISTEN_FDNAMES", "").split(":")
        self._is_on = os.environ.get("LISTEN_PID") == str(daemon) and SOCKET_UNIT in units

    def turn_off(self) -> None:
        """Stop the socket unit, unless systemd is running or restarting the daemon. This blocks."""
        if not self._is_on:
            return
        try:
            state = _systemctl("show", "--value", "--property=ActiveState", SERVICE_UNIT)
            if state in {"inactive", "failed"}:
                # With this mode, a start that the operator has just requested wins.
                _systemctl("stop", "--job-mode=fail", SOCKET_UNIT)
                self._is_on = False
                log.info("keeper.activation.stopped", unit=SOCKET_UNIT)
        except (OSError, subprocess.SubprocessError) as error:
            self._is_on = False  # Further attempts would delay every signal.
            log.warning("keeper.activation.unstopped", unit=SOCKET_UNIT, reason=str(error))


def _systemctl(*arguments: str) -> str:
    command = ("systemctl", *arguments)
    result = subprocess.run(
        command, capture_output=True, text=True, timeout=SYSTEMD_TIMEOUT, check=True
    )
    return result.stdout.strip()
