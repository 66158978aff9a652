"""Forks the tests' child processes from one parent, because imports dominate their CPU time.

pytest itself has threads and must not fork. ``python -m support.harness.forks SCRIPT PACKAGE...``
is the process that does.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import gc
import importlib
import json
import os
import pkgutil
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import traceback
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import BinaryIO

from swarm.linux import libc
from swarm.process import footprint

TESTS = Path(__file__).parents[2]
PRELOADED = {
    "child.py": (
        "agent.dataplane",
        "agent.balancer",
        "agent.ports",
        "agent.policy",
        "support.namespaces",
    ),
    "daemon_command.py": ("agent",),
    "swarm_command.py": ("swarmctl.cli", "swarmctl.diagnose"),
}
"""Packages to preload for each script. A lab recognises a daemon by ``agent`` in its arguments."""
_MAX_REQUEST = 1 << 17
_lock = threading.Lock()


class Fork:
    """A process that runs a script with arguments; like ``subprocess.Popen``.

    ``streams`` are the descriptors for its standard streams. By default, the first two are pipes.
    """

    def __init__(
        self,
        script: Path,
        *arguments: str,
        environment: Mapping[str, str] = os.environ,
        streams: Sequence[int] = (),
    ) -> None:
        self._script = script
        self._status: int | None = None
        with contextlib.ExitStack() as stack:
            if not streams:
                (stdin, ours_in), (ours_out, stdout) = os.pipe(), os.pipe()
                stack.callback(os.close, stdin)
                stack.callback(os.close, stdout)
                self.stdin, self.stdout = os.fdopen(ours_in, "wb"), os.fdopen(ours_out, "rb")
                streams = (stdin, stdout, 2)
            self.pid = _ask(script, [arguments, dict(environment), str(Path.cwd())], streams)
        self._handle: BinaryIO = os.fdopen(libc.pidfd_open(self.pid), "rb")

    def poll(self) -> int | None:
        """Return its exit status, or None while it runs."""
        return self._status_within(0)

    def wait(self, timeout: float) -> int:
        if (status := self._status_within(timeout)) is None:
            raise subprocess.TimeoutExpired(str(self.pid), timeout)
        return status

    def kill(self) -> None:
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                libc.pidfd_send_signal(self._handle.fileno(), signal.SIGKILL)

    def _status_within(self, seconds: float) -> int | None:
        if self._status is None:
            poller = select.poll()
            poller.register(self._handle, select.POLLIN)
            if poller.poll(seconds * 1000):
                self._handle.close()
                self._status = _ask(self._script, self.pid)
        return self._status


def run(
    script: Path, *arguments: str, environment: Mapping[str, str], stdin: str, timeout: float
) -> subprocess.CompletedProcess[str]:
    """Run a script to its end; like ``subprocess.run`` with captured text."""
    with contextlib.ExitStack() as stack:
        files = [stack.enter_context(tempfile.TemporaryFile("w+")) for _ in range(3)]
        files[0].write(stdin)
        files[0].seek(0)
        streams = [file.fileno() for file in files]
        child = Fork(script, *arguments, environment=environment, streams=streams)
        try:
            status = child.wait(timeout)
        except subprocess.TimeoutExpired:
            raise subprocess.TimeoutExpired(arguments, timeout) from None
        finally:
            child.kill()
            child.wait(timeout)
        for file in files:
            file.seek(0)
        return subprocess.CompletedProcess(arguments, status, files[1].read(), files[2].read())


def _ask(script: Path, request: object, descriptors: Sequence[int] = ()) -> int:
    with _lock:
        channel = _server(script)
        socket.send_fds(channel, [json.dumps(request).encode()], descriptors)
        answer = channel.recv(16)
    assert answer, f"the process that forks {script} has ended"
    return int(answer)


@functools.cache
def _server(script: Path) -> socket.socket:
    """Start the process that forks; it ends with this one, which closes its standard input."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        server = subprocess.Popen(
            [sys.executable, "-P", "-m", __name__, script, *PRELOADED[script.name]],
            stdin=theirs,
            stdout=subprocess.DEVNULL,
            env={**os.environ, "PYTHONPATH": f"{TESTS.parent}:{TESTS}"},
        )

    @atexit.register
    def stop() -> None:
        server.kill()
        server.wait()
        ours.close()

    return ours


def _serve(script: str, *packages: str) -> None:
    """Serve fork and wait requests.

    A request with three descriptors returns the PID of a new child. A request with a PID returns
    that child's exit status.
    """
    code = compile(Path(script).read_text(encoding="utf-8"), script, "exec")
    if "agent" in packages:
        footprint.prepare()
    for package in packages:
        path = importlib.import_module(package).__path__
        for module in pkgutil.walk_packages(path, f"{package}."):
            if not module.name.endswith(".__main__"):
                importlib.import_module(module.name)
    gc.freeze()  # or each child's collector would copy all pages
    channel = socket.socket(fileno=0)
    while True:
        request, descriptors, _, _ = socket.recv_fds(channel, _MAX_REQUEST, 3)
        if not request:
            return
        if not descriptors:
            answer = os.waitstatus_to_exitcode(os.waitpid(int(request), 0)[1])
        elif (answer := os.fork()) == 0:
            try:
                for target, descriptor in enumerate(descriptors):
                    os.dup2(descriptor, target)
                    os.close(descriptor)
                arguments, environment, directory = json.loads(request)
                os.environ.clear()
                os.environ.update(environment)
                os.chdir(directory)
                sys.argv = [script, *arguments]
                exec(code, {"__name__": "__main__", "__file__": script})
            except SystemExit:
                raise
            except BaseException:  # noqa: BLE001  # a child must not return to this loop
                traceback.print_exc()
            os._exit(1)
        channel.send(str(answer).encode())
        for descriptor in descriptors:
            os.close(descriptor)


if __name__ == "__main__":
    _serve(*sys.argv[1:])
