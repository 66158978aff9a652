"""Keeps ``docker.sock`` open during an upgrade from release 0.3.0, or a downgrade to it.

In 0.3.0, the socket has its own keeper process. When the daemon exits, that keeper runs
``agent/api/standby.py LISTENER CONTROL PATH INODE COMMAND...`` from whichever release is installed.
It sends the listener together with one byte, and exits when it receives a byte in reply.

The module also cancels the timer with which a keeper of 0.7.0 stops tasks.

Compatibility with 0.7 and earlier: these are the module's only purposes. Do not rename it, because
a running daemon treats the disappearance of this file as a downgrade to 0.3.0.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import sys
from pathlib import Path
from typing import Final

from agent.keeper import protocol
from agent.keeper.protocol import API, Held
from agent.keeper.shell import start_shell
from agent.keeper.standby import POLL_SECONDS, Standby
from agent.lifecycle.processes import readable
from agent.lifecycle.supervision import first_of

CONTROL: Final = "keeper.sock"


def cancel_stop_timer(run_dir: Path) -> None:
    """Keep a keeper of 0.7.0 from stopping tasks at the end of its daemon's lease."""
    for marker in run_dir.glob("lease-*"):
        marker.unlink(missing_ok=True)


def receive(channel: socket.socket) -> list[Held]:
    _, descriptors, _, _ = socket.recv_fds(channel, 1, 1)
    listeners = map(protocol.adopt, descriptors)
    return [Held(API, API, sock.getsockname(), (), (sock,)) for sock in listeners]


async def offer(held: Held, control: socket.socket | None = None) -> None:
    """Offer the API socket with the protocol of 0.3.0 until it is taken or no longer needed."""
    with control or _listen(held) as listener:
        while held.is_needed:
            if await readable(listener.fileno(), within=POLL_SECONDS) and held.is_needed:
                with contextlib.suppress(OSError), listener.accept()[0] as daemon:
                    socket.send_fds(daemon, [b"1"], [held.sockets[0].fileno()])
                    if await readable(daemon.fileno()) and daemon.recv(1):
                        return


def leave_if_downgraded(held: Held) -> None:
    """Start the keeper process of release 0.3.0 if that release has replaced this one."""
    if not Path(__file__).exists():
        with contextlib.suppress(OSError), _listen(held) as control:
            descriptors = (held.sockets[0].fileno(), control.fileno())
            script = Path(__file__).parents[1] / "api" / "standby.py"
            arguments = (script, *descriptors, held.path, Path(held.path).stat().st_ino)
            api = (*held.settings[0], "--listen-fd", descriptors[0])
            command = [sys.executable, "-I", *map(str, (*arguments, *api))]
            start_shell('exec "$@"', command, Path(held.path).parent, descriptors)


def _listen(held: Held) -> socket.socket:
    return protocol.listen(Path(held.path).with_name(CONTROL), socket.SOCK_STREAM)


if __name__ == "__main__":
    _listener, _control, _path, _, *_command = sys.argv[1:]
    _held = Held(API, API, _path, (_command,), (protocol.adopt(int(_listener)),))
    _offer = offer(_held, socket.socket(fileno=int(_control)))
    asyncio.run(first_of(_offer, Standby(Path(_path).parent).serve_api(_held)))
