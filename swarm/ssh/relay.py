"""The process that runs ``ssh``, and offers a remote daemon's sockets on this machine.

Run it as ``python -m swarm.ssh.relay ADDRESS [SSH OPTION...]``. It prints lines of JSON: the
server's greeting with the sockets' ``directory``, and an ``error`` if the connection fails, then or
later. It cleans up and exits when its standard input is closed.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from threading import Lock, Thread, Timer
from typing import IO, Any, Final, NoReturn

from swarm.ssh import failures
from swarm.ssh.address import Address, address_of
from swarm.ssh.multiplexer import Multiplexer
from swarm.ssh.protocol import GREETING, RUN_AGAIN, SERVER_COMMAND, SOCKETS

QUIET_SECONDS: Final = 3.0
"""How long ssh's messages are held back, in case they must become a single error."""

EXIT_SECONDS: Final = 2.0
"""How long ssh may take to exit."""

_OPTIONS: Final = ("-T", "-oRemoteCommand=none", "-oClearAllForwardings=yes")
"""Turns off the settings that are meant for interactive logins, as scp does."""

_MAX_DIRECTORY: Final = 60
"""Longest usable temporary directory: a socket's path has at most 103 bytes on some systems."""


class _Messages:
    """Collects what ssh prints, and shows it on demand. It may ask the user to do something."""

    def __init__(self, stream: IO[bytes]) -> None:
        self._lines: list[str] = []
        self._shown = 0
        self._is_showing = False
        self._lock = Lock()
        self._reader = Thread(target=self._read, args=(stream,), daemon=True)
        self._reader.start()

    def add(self, line: str) -> None:
        with self._lock:
            if text := "".join(filter(str.isprintable, line)).strip():
                self._lines.append(text)
            self._flush()

    def show(self) -> None:
        """Print the lines so far, and all later ones."""
        with self._lock:
            self._is_showing = True
            self._flush()

    def hold(self) -> None:
        """Keep only the lines from now on, and print none of them."""
        with self._lock:
            self._is_showing = False
            self._lines = []

    def final_lines(self) -> list[str]:
        self._reader.join(0.5)  # A shared connection's master can keep the pipe open.
        return self._lines

    def _read(self, stream: IO[bytes]) -> None:
        for line in stream:
            self.add(line.decode(errors="replace"))

    def _flush(self) -> None:
        if self._is_showing:
            for line in self._lines[self._shown :]:
                _print(line)
            self._shown = len(self._lines)


class _Relay:
    def __init__(self, address: Address, options: Sequence[str]) -> None:
        self._address = address
        self._directory = ""
        self._closing = Lock()
        command = ["ssh", *_OPTIONS, *options]
        command += ["-l", address.user] if address.user else []
        command += ["-p", str(address.port)] if address.port else []
        pipe = subprocess.PIPE
        self._ssh = subprocess.Popen(
            [*command, "--", address.host, "swarm", SERVER_COMMAND],
            stdin=pipe,
            stdout=pipe,
            stderr=pipe,
            bufsize=0,
        )
        assert self._ssh.stdin and self._ssh.stdout and self._ssh.stderr  # noqa: PT018, S101
        self._sink, self._source = self._ssh.stdin, self._ssh.stdout
        self._messages = _Messages(self._ssh.stderr)

    def run(self) -> NoReturn:
        Thread(target=self._close_with_command, daemon=True).start()
        greeting = self._read_greeting()
        if greeting is None:
            self._sink.close()
            status = self._ssh.wait()
            self._close(failures.explain(self._address, status, self._messages.final_lines()))
        multiplexer = Multiplexer(self._source.fileno(), self._sink.fileno())
        try:
            self._listen(multiplexer)
        except OSError as error:
            self._close(f"cannot create temporary sockets ({error}): set TMPDIR to another place")
        _report({**greeting, "directory": self._directory})
        try:
            multiplexer.run()
            reason = " ".join(self._messages.final_lines()[-1:]).rstrip(".") or "it was closed"
        except OSError as error:
            reason = str(error)
        host = self._address.host
        self._close(f"the SSH connection to {host} was lost ({reason}){RUN_AGAIN}")

    def _read_greeting(self) -> dict[str, Any] | None:
        notice = Timer(QUIET_SECONDS, self._show_waiting)
        notice.start()
        for line in self._source:
            _, found, text = line.partition(GREETING)  # A login script may print something first.
            if found:
                notice.cancel()
                self._messages.show()
                self._messages.hold()
                greeting: dict[str, Any] = json.loads(text)
                return greeting
        notice.cancel()
        return None

    def _show_waiting(self) -> None:
        if not sys.stderr.isatty():  # On a terminal, ssh may be asking a question.
            _print(f"Waiting for '{self._address.login_command()}'")
        self._messages.show()

    def _listen(self, multiplexer: Multiplexer) -> None:
        base = os.environ.get("TMPDIR", "")
        if not base.startswith("/") or len(os.fsencode(base)) > _MAX_DIRECTORY:
            base = "/tmp"  # noqa: S108
        directory = f"{base.rstrip('/')}/swarm-ssh-{os.urandom(8).hex()}"
        with self._closing:
            os.mkdir(directory, 0o700)  # noqa: PTH102  # pathlib and tempfile are slow to import
            self._directory = directory
            for name in SOCKETS:
                listener = socket.socket(socket.AF_UNIX)
                listener.bind(f"{directory}/{name}")
                listener.listen(socket.SOMAXCONN)
                Thread(target=_accept, args=(listener, name, multiplexer), daemon=True).start()

    def _close_with_command(self) -> None:
        os.read(0, 1)
        self._close()

    def _close(self, error: str = "") -> NoReturn:
        """Clean up and exit. The command learns the error before its connections end."""
        with self._closing:
            if error:
                _report({"error": error})
            if self._directory:
                for name in SOCKETS:
                    with contextlib.suppress(OSError):
                        os.unlink(f"{self._directory}/{name}")  # noqa: PTH108
                with contextlib.suppress(OSError):
                    os.rmdir(self._directory)  # noqa: PTH106
            self._ssh.terminate()
            try:
                self._ssh.wait(EXIT_SECONDS)
            except subprocess.TimeoutExpired:
                self._ssh.kill()
            os._exit(0)


def _accept(listener: socket.socket, name: str, multiplexer: Multiplexer) -> None:
    while True:
        try:
            multiplexer.open(name, listener.accept()[0])
        except OSError:  # too many open files; the client waits in the backlog
            time.sleep(0.1)


def _report(message: dict[str, Any]) -> None:
    try:
        os.write(1, json.dumps(message).encode() + b"\n")
    except OSError:  # The command has replaced itself with the docker command.
        if "error" in message:
            _print(f"Error: {message['error']}")


def _print(line: str) -> None:
    with contextlib.suppress(OSError):
        print(line, file=sys.stderr, flush=True)  # noqa: T201


def main() -> None:
    # After Ctrl-C, the command still needs the connection to clean up. ssh inherits these settings.
    # It cannot get a process group of its own, because it may have to ask for a password.
    for number in (signal.SIGINT, signal.SIGQUIT, signal.SIGTSTP):
        signal.signal(number, signal.SIG_IGN)
    # Outlive the command to remove the sockets. ssh does not inherit a handler.
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, lambda *_: None)
    address = address_of(sys.argv[1])
    assert address is not None  # noqa: S101
    try:
        relay = _Relay(address, sys.argv[2:])
    except OSError as error:
        _report({"error": f"cannot run ssh ({error.strerror}): install the OpenSSH client"})
    else:
        signal.signal(signal.SIGTTOU, signal.SIG_IGN)
        os.setpgid(0, 0)  # Clean up even if the command's whole group is killed.
        relay.run()


if __name__ == "__main__":
    main()
