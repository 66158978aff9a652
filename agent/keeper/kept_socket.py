"""A socket that only has to stay open, and whose user starts late or not at all."""

from __future__ import annotations

import socket
from pathlib import Path

import structlog

from agent.keeper.handover import Held
from agent.keeper.keeper import SocketKeeper

log = structlog.get_logger(component="keeper")


class KeptSocket:
    """The only socket of its kind. A file in the run directory says that it is needed."""

    def __init__(self, keeper: SocketKeeper, kind: str, run_dir: Path) -> None:
        self._keeper, self._kind, self._marker = keeper, kind, run_dir / f"{kind}.kept"
        self.socket: socket.socket | None = None

    def take_over(self) -> None:
        """Keep what the previous daemon has left."""
        held = self._keeper.inherited[self._kind].get(self._kind)
        self.keep(held.sockets[0] if held else None)

    def keep(self, sock: socket.socket | None) -> None:
        """Keep a copy of this socket in place of the previous one."""
        previous, self.socket = self.socket, sock.dup() if sock else None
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
