"""Holds the Docker API's socket while no daemon runs: ``standby.py LISTENER CONTROL PATH INODE COMMAND...``.

It hands the listener to the next daemon that connects to the control socket. If none comes in time, it runs the API
process (``COMMAND``) for waiting clients, so that the engine stays usable. It ends when the socket's file is gone.

It imports only the standard library, to stay small. The next daemon may be from a different release, so the hand-over
must not change: one byte with the descriptor, and one byte back when the daemon has a keeper of its own.
"""

from __future__ import annotations

import contextlib
import os
import select
import socket
import subprocess
import sys
import time

GRACE_SECONDS = 10.0
"""How long clients wait for a restarting daemon."""

POLL_SECONDS = 1.0
HANDOVER_SECONDS = 30.0


def stand_by(
    listener: int, control: socket.socket, path: str, inode: int, command: list[str]
) -> None:
    api: subprocess.Popen[bytes] | None = None
    not_before = time.monotonic() + GRACE_SECONDS
    try:
        while True:
            may_start = time.monotonic() > not_before and (api is None or api.poll() is not None)
            watched = [control.fileno(), listener] if may_start else [control.fileno()]
            waiting = select.poll()
            for descriptor in watched:
                waiting.register(descriptor, select.POLLIN)
            ready = dict(waiting.poll(POLL_SECONDS * 1000))
            if _inode(path) != inode:
                return
            if control.fileno() in ready:
                if _hand_over(listener, control):
                    return
            elif ready:
                not_before = time.monotonic() + POLL_SECONDS
                with contextlib.suppress(OSError):
                    api = subprocess.Popen(command, pass_fds=[listener])
    finally:
        if api is not None:
            api.kill()
            api.wait()


def _hand_over(listener: int, control: socket.socket) -> bool:
    try:
        with control.accept()[0] as daemon:
            daemon.settimeout(HANDOVER_SECONDS)
            socket.send_fds(daemon, [b"1"], [listener])
            return bool(daemon.recv(1))
    except OSError:
        return False


def _inode(path: str) -> int | None:
    try:
        return os.stat(path).st_ino  # noqa: PTH116  # pathlib is large
    except OSError:
        return None


if __name__ == "__main__":
    _listener, _control, _path, _number, *_command = sys.argv[1:]
    stand_by(int(_listener), socket.socket(fileno=int(_control)), _path, int(_number), _command)
