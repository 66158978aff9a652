"""Starts the child processes of tests as forks of one process, because imports take most of a child's CPU time.

pytest itself has threads and must not fork. ``python -m support.forks SCRIPT`` is the process that does.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import json
import os
import select
import signal
import socket
import subprocess
import sys
import threading
import traceback
from pathlib import Path

TESTS = Path(__file__).parents[1]
PRELOADED = ("agent.dataplane", "agent.balancer.mesh", "agent.policy")
_MAX_REQUEST = 1 << 17
_lock = threading.Lock()


class Fork:
    """A process that runs a script with arguments; like ``subprocess.Popen`` with pipes, but without an exit status."""

    def __init__(self, script: Path, *arguments: str) -> None:
        (stdin, ours_in), (ours_out, stdout) = os.pipe(), os.pipe()
        request = json.dumps([arguments, dict(os.environ)]).encode()
        with _lock:
            channel, _ = _server(script)
            socket.send_fds(channel, [request], [stdin, stdout, 2])
            os.close(stdin)
            os.close(stdout)
            answer, descriptors, _, _ = socket.recv_fds(channel, 16, 1)
        assert answer, f"the process that forks {script} has ended"
        self.pid = int(answer)
        self._handle = os.fdopen(descriptors[0], "rb")
        os.set_inheritable(descriptors[0], False)
        self.stdin, self.stdout = os.fdopen(ours_in, "wb"), os.fdopen(ours_out, "rb")

    def poll(self) -> int | None:
        """Return None while it runs."""
        return 0 if self._ends_within(0) else None

    def wait(self, timeout: float) -> None:
        if not self._ends_within(timeout):
            raise subprocess.TimeoutExpired(str(self.pid), timeout)

    def kill(self) -> None:
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                signal.pidfd_send_signal(self._handle.fileno(), signal.SIGKILL)

    def _ends_within(self, seconds: float) -> bool:
        if not self._handle.closed:
            poller = select.poll()
            poller.register(self._handle, select.POLLIN)
            if poller.poll(seconds * 1000):
                self._handle.close()
        return self._handle.closed


@functools.cache
def _server(script: Path) -> tuple[socket.socket, subprocess.Popen[bytes]]:
    """Start the process that forks; it ends with this one, which closes its standard input."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        return ours, subprocess.Popen(
            [sys.executable, "-P", "-m", __name__, script],
            stdin=theirs,
            stdout=subprocess.DEVNULL,
            env={**os.environ, "PYTHONPATH": f"{TESTS.parent}:{TESTS}"},
        )


def _serve(script: str) -> None:
    for name in PRELOADED:
        importlib.import_module(name)
    code = compile(Path(script).read_text(encoding="utf-8"), script, "exec")
    channel = socket.socket(fileno=0)
    while True:
        request, descriptors, _, _ = socket.recv_fds(channel, _MAX_REQUEST, 3)
        if not request:
            return
        with contextlib.suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
        if (pid := os.fork()) == 0:
            try:
                for target, descriptor in enumerate(descriptors):
                    os.dup2(descriptor, target)
                    os.close(descriptor)
                arguments, environment = json.loads(request)
                os.environ.clear()
                os.environ.update(environment)
                sys.argv = [script, *arguments]
                exec(code, {"__name__": "__main__", "__file__": script})
            except BaseException:  # noqa: BLE001  # a child must not return to this loop
                traceback.print_exc()
            finally:
                os._exit(1)
        descriptors.append(os.pidfd_open(pid))
        socket.send_fds(channel, [str(pid).encode()], descriptors[-1:])
        for descriptor in descriptors:
            os.close(descriptor)


if __name__ == "__main__":
    _serve(sys.argv[1])
