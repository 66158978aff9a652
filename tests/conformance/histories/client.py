"""Runs a stock ``docker service`` command that waits for its result."""

from __future__ import annotations

import contextlib
import re
import select
import socket
import socketserver
import subprocess
import threading
import time
from collections.abc import Sequence
from pathlib import Path

POLL_DELAY = 3
"""Seconds by which each of a command's polls is delayed."""


class Command:
    """A running command, connected to a swarm through a relay that slows down its polls.

    The command would poll five times a second, and dozens of them would overload the machine.

    Attributes:
        polls: the times at which it has asked for the service's tasks.
    """

    def __init__(self, api: str, arguments: Sequence[str], folder: Path) -> None:
        self.polls: list[float] = []
        self._api = api
        self._path = folder / "relay.sock"
        self._log = folder / "command.log"
        self._server = socketserver.ThreadingUnixStreamServer(str(self._path), self._relay)
        self._server.daemon_threads = True
        threading.Thread(target=self._server.serve_forever, daemon=True).start()
        command = ["docker", "--host", f"unix://{self._path}", "service", *arguments]
        with self._log.open("w") as log:
            self._process = subprocess.Popen(command, stdout=log, stderr=log)

    @property
    def is_running(self) -> bool:
        return self._process.poll() is None

    @property
    def output(self) -> str:
        return self._log.read_text()

    @property
    def result(self) -> str:
        if self.is_running:
            return "hangs"
        if self._process.returncode == 0:
            return "succeeds"
        return "fails" if self.polls or " paused: " in self.output else "is refused"

    def has_verified(self, since: float, monitor: int) -> bool:
        """Return whether the command has watched a state for long enough to return on it."""
        polls = [poll for poll in self.polls if poll > since]
        return len(polls) > 3 and polls[-2] - polls[1] > monitor

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        self._server.shutdown()
        self._server.server_close()
        self._path.unlink()

    def _relay(self, client: socket.socket, *_) -> None:
        with socket.socket(socket.AF_UNIX) as api, contextlib.suppress(ConnectionError):
            api.connect(self._api)
            while True:
                source = select.select([client, api], [], [])[0][0]
                data = source.recv(65536)
                if not data:
                    return
                if re.match(rb"GET \S*/tasks", data):
                    self.polls.append(time.monotonic())
                    time.sleep(POLL_DELAY)
                (api if source is client else client).sendall(data)
