"""Keeps a single socket open across daemon restarts, even before any component claims it."""

from __future__ import annotations

import socket
from pathlib import Path

import structlog

from agent.keeper.keeper import SocketKeeper
from agent.keeper.protocol import Held

log = structlog.get_logger(component="keeper")


class KeptSocket:
    """A single socket that stays open across daemon restarts.

    The keeper process holds it for as long as a marker file exists in the run directory.
    """

    def __init__(self, keeper: SocketKeeper, kind: str, run_dir: Path) -> None:
        self._keeper = keeper
        self._kind = kind
        self._marker = run_dir / f"{kind}.kept"
        self.socket: socket.socket | None = None

    def take_over(self) -> None:
        """Adopt the socket inherited from the previous daemon, if there is one."""
        held = self._keeper.inherited[self._kind].get(self._kind)
        self.keep(held.sockets[0] if held else None)

    def keep(self, sock: socket.socket | None) -> None:
        """Replace the kept socket with a duplicate of ``sock``, or close it if ``sock`` is None."""
        previous = self.socket
        self.socket = sock.dup() if sock else None
        entries = []
        try:
            if self.socket is None:
                self._marker.unlink(missing_ok=True)
            else:
                self._marker.touch()
                entries.append(Held(self._kind, self._kind, str(self._marker), (), [self.socket]))
        except OSError as error:
            log.warning("keeper.unavailable", reason=str(error))
        self._keeper.hold(self._kind, entries)
        if previous is not None:
            previous.close()
