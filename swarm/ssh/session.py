"""A command's connection to a remote daemon. A process has one for each address."""

from __future__ import annotations

import json
import os
import select
import socket
import subprocess
import sys
from threading import RLock
from typing import Any, Final

from swarm.errors import HostError, error_of
from swarm.release import require_compatible_server
from swarm.ssh.address import Address, address_of
from swarm.ssh.protocol import CALL_SOCKET

_COMPLETING: Final = "_SWARM_COMPLETE"
"""The variable that a shell sets when it asks for completions. Nobody can answer ssh then."""


class SshError(HostError):
    """The SSH connection has failed. Only a new command makes a new one, so retries are useless."""


class Session:
    """A connection through a relay process. Use :func:`session_of` to get one.

    Attributes:
        address: where it leads.
        directory: the local directory with the remote daemon's sockets.
        user: the name of the login on the server.
        home: that login's home directory.
        client_address: this machine's IP address, as the server sees it.
    """

    def __init__(self, address: Address) -> None:
        self.address = address
        self.directory = self.user = self.home = self.client_address = ""
        self._version = ""
        self._error = ""
        self._lock = RLock()
        options = ["-oBatchMode=yes", "-oConnectTimeout=3"] if _COMPLETING in os.environ else []
        self._relay = subprocess.Popen(
            [sys.executable, "-P", "-m", "swarm.ssh.relay", str(address), *options],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL if options else None,
            bufsize=0,
        )
        assert self._relay.stdin and self._relay.stdout  # noqa: PT018, S101
        self._lifeline, self._reports = self._relay.stdin, self._relay.stdout

    def wait(self) -> None:
        """Wait until the connection is established.

        Raises:
            SshError: it has failed.
            PreconditionError: the two versions of Overswarm do not work together.
        """
        with self._lock:
            if not self.directory and not self._error:
                self._read_report()
        if error := self.failure():
            raise error
        require_compatible_server(self.address.host, self._version)

    def failure(self) -> SshError | None:
        """Return why the connection has failed, if that is known by now."""
        with self._lock:
            if not self._error and select.select([self._reports], [], [], 0)[0]:
                self._read_report()
            return SshError(self._error) if self._error else None

    def call(self, name: str, **arguments: Any) -> Any:
        """Run one of the server's named functions there. Its arguments and result are JSON."""
        try:
            with socket.socket(socket.AF_UNIX) as connection:
                connection.connect(f"{self.directory}/{CALL_SOCKET}")
                connection.sendall(json.dumps({"name": name, "arguments": arguments}).encode())
                connection.shutdown(socket.SHUT_WR)
                with connection.makefile("rb") as stream:
                    answer = json.load(stream)
        except (OSError, ValueError) as error:
            unanswered = HostError(f"'swarm' on {self.address.host} has not answered: {error}")
            raise self.failure() or unanswered from error
        if "error" in answer:
            raise error_of(answer["status"], answer["error"])
        return answer["result"]

    def keep_across_exec(self) -> None:
        """Keep the connection for the program that is about to replace this process."""
        os.set_inheritable(self._lifeline.fileno(), True)

    def close(self) -> None:
        """End the connection, and wait until nothing of it is left on this machine."""
        self._error = self._error or "the SSH connection has been closed"
        self._lifeline.close()
        self._relay.wait()
        self._reports.close()

    def _read_report(self) -> None:
        line = self._reports.readline()
        ended = {"error": f"the relay to {self.address.host} has ended: run the command again"}
        report = json.loads(line) if line.endswith(b"\n") else ended
        if "error" in report:
            self._error = report["error"]
        else:
            self._version = report["version"]
            self.user, self.home = report.get("user", ""), report.get("home", "")
            self.client_address = report.get("client_address", "")
            self.directory = report["directory"]


_SESSIONS: Final[dict[Address, Session]] = {}
_LOCK: Final = RLock()


def start(host: str | None) -> Session | None:
    """Begin to connect if ``host``, or else ``SWARM_HOST``, is an SSH address. Do not wait."""
    address = address_of(host)
    if address is None:
        return None
    with _LOCK:
        if address not in _SESSIONS:
            _SESSIONS[address] = Session(address)
        return _SESSIONS[address]


def session_of(host: str | None) -> Session | None:
    """Return the established connection to ``host``, or None if the daemon is local.

    Raises:
        SwarmError: the address is malformed, or :meth:`Session.wait` has failed.
    """
    if session := start(host):
        session.wait()
    return session


def sessions() -> list[Session]:
    """Return this process's connections."""
    with _LOCK:
        return list(_SESSIONS.values())
