"""Reports readiness and status to the service manager that started this process.

The agent reports to systemd, and a manager process to the agent's supervisor. Source: sd_notify(3).
"""

from __future__ import annotations

import contextlib
import errno
import os
import socket
from collections.abc import Mapping
from typing import Final

MAX_STATUS: Final = 4096
"""Longest status text sent, in characters."""


class Notifier:
    """Sends sd_notify messages to a unix socket. Does nothing if ``address`` is None.

    ``address`` is a path, or ``@`` and the name of an abstract socket.
    """

    def __init__(self, address: str | None) -> None:
        self._address = address

    @classmethod
    def from_environment(cls, environment: Mapping[str, str] = os.environ) -> Notifier:
        return cls(environment.get("NOTIFY_SOCKET") or None)

    def ready(self, status: str = "") -> None:
        message = "READY=1"
        if status:
            message += f"\nSTATUS={_one_line(status)}"
        self._send(message)

    def status(self, text: str) -> None:
        self._send(f"STATUS={_one_line(text)}")

    def failed(self, text: str) -> None:
        """Report a fatal error to the service manager before this process exits."""
        self._send(f"STATUS={_one_line(text)}\nERRNO={errno.EIO}")

    def stopping(self) -> None:
        self._send("STOPPING=1")

    def _send(self, message: str) -> None:
        if self._address is None:
            return
        address = f"\0{self._address[1:]}" if self._address.startswith("@") else self._address
        # A service manager that does not listen must not disturb this process.
        with (
            contextlib.suppress(OSError),
            socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as sender,
        ):
            sender.sendto(message.encode(), address)


def _one_line(text: str) -> str:
    return " ".join(text.split())[:MAX_STATUS]
