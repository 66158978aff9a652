"""Starts the keeper process and gives it the sockets that must survive a daemon restart."""

from __future__ import annotations

import contextlib
import socket
import subprocess
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final

import structlog

from agent.keeper import protocol
from agent.keeper.parking import EntryId, ParkedSockets
from agent.keeper.protocol import DNS, READY, Held
from agent.keeper.shell import start_keeper
from agent.lifecycle import processes
from agent.lifecycle.processes import readable
from agent.watched import next_poll

POLL_SECONDS: Final = 1.0
START_SECONDS: Final = 10.0
"""How long a stopping daemon waits for the keeper process to answer DNS queries."""

PID_FILE: Final = "keeper.pid"

log = structlog.get_logger(component="keeper")


class SocketKeeper:
    """Inherits the previous daemon's sockets, and keeps sockets open for the next daemon.

    A keeper process runs for as long as there are sockets to hold.

    Attributes:
        inherited: the previous daemon's sockets, by kind and key. Their new owner removes them.
    """

    def __init__(self, run_dir: Path) -> None:
        self._path = run_dir / protocol.CONTROL_SOCKET
        self.inherited: dict[str, dict[str, Held]] = {kind: {} for kind in protocol.KINDS}
        self._held: dict[str, dict[str, Held]] = {kind: {} for kind in protocol.KINDS}
        self._previous: dict[socket.socket, set[str]] = {}  # the kinds that a keeper still serves
        self._process: subprocess.Popen[bytes] | None = None
        self._parked: ParkedSockets | None = None
        self._has_left = False

    def take_over(self) -> None:
        """Receive the previous daemon's sockets from its keeper process. This call blocks."""
        previous = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        previous.settimeout(protocol.TIMEOUT)
        self._previous[previous] = set()
        with contextlib.suppress(OSError):  # there is no keeper
            previous.connect(str(self._path))
            if not processes.is_readable(previous.fileno(), protocol.TIMEOUT):
                # Its sockets are lost, but while it lives, nobody can bind their ports again.
                is_killed = processes.kill(self._path.with_name(PID_FILE))
                log.warning("keeper.unresponsive", seconds=protocol.TIMEOUT, killed=is_killed)
                return
            for held in protocol.receive(previous):
                if held.kind not in protocol.KINDS or not held.is_needed:
                    held.close()
                    continue
                self.inherited[held.kind][held.key] = held
                self._held[held.kind][held.key] = held
                self._previous[previous].add(held.kind)

    def take(self, kind: str) -> list[Held]:
        """Return all open sockets of one kind, including inherited ones.

        The caller becomes their owner, but the keeper continues to hold them.
        """
        self.inherited[kind].clear()
        return list(self._open_entries([kind]))

    def release(self, kind: str) -> None:
        """Close the sockets of one kind."""
        for held in self.take(kind):
            held.close()
        self.hold(kind, ())

    def hold(self, kind: str, entries: Iterable[Held]) -> None:
        """Replace the sockets of one kind that are kept open across restarts.

        The previous daemon's keeper exits once all of its kinds have been replaced.
        """
        if self._has_left:
            return
        while self.inherited.get(kind):
            _, unclaimed = self.inherited[kind].popitem()
            unclaimed.close()
        before = self._held.get(kind, {})
        after = {held.key: held for held in entries if held.is_open}
        changes = {key: held for key, held in after.items() if held != before.get(key)}
        self.change(kind, dict.fromkeys(before.keys() - after.keys()) | changes)
        for previous, kinds in tuple(self._previous.items()):
            kinds.discard(kind)
            if not kinds:
                del self._previous[previous]
                with contextlib.suppress(OSError), previous:
                    previous.send(b"1")

    def change(self, kind: str, changes: Mapping[str, Held | None]) -> None:
        """Change single entries after a call of :meth:`hold`, by key. None removes an entry."""
        if self._has_left:
            return
        entries = self._held.setdefault(kind, {})
        for key, held in changes.items():
            if held is None:
                entries.pop(key, None)
            else:
                entries[key] = held
        self._park({(kind, key): held for key, held in changes.items()})

    async def run(self) -> None:
        """Restart the keeper process whenever it dies, until cancelled."""
        while True:
            await next_poll(POLL_SECONDS)
            if self._process is not None and self._process.poll() is not None:
                log.warning("keeper.ended", code=self._process.returncode)
                self._park({})

    async def leave_when_ready(self) -> None:
        """Like :meth:`leave`, but wait until the keeper process answers DNS queries, or has ended.

        It needs about a second to load, during which the caller should keep answering.
        """
        if self._parked is not None and any(self._open_entries([DNS])):
            ours, theirs = socket.socketpair()
            with ours:
                with theirs, contextlib.suppress(OSError):
                    self._parked.append(Held(READY, READY, "", (), (theirs,)))
                self._activate()
                if not await readable(ours.fileno(), within=START_SECONDS):
                    log.warning("keeper.slow", seconds=START_SECONDS)
        self.leave()

    def leave(self) -> None:
        """Let the keeper process take over serving the sockets, because the daemon is exiting."""
        self._activate()
        for previous in self._previous:
            previous.close()

    def _activate(self) -> None:
        """Make the keeper process read its queues, which can no longer be changed afterwards."""
        self._has_left = True
        self._disconnect()

    def stop(self) -> None:
        """Kill the keeper process and remove its control sockets."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
        self._disconnect()
        self._process = None
        for path in (self._path, self._path.with_name(PID_FILE)):
            path.unlink(missing_ok=True)

    def _disconnect(self) -> None:
        if self._parked is not None:
            self._parked.close()
            self._parked = None
        if self._process is not None and self._process.stdin is not None:
            self._process.stdin.close()

    def _open_entries(self, kinds: Iterable[str]) -> Iterator[Held]:
        # The owner of another kind may have closed sockets since its last call.
        for kind in kinds:
            yield from (held for held in self._held.get(kind, {}).values() if held.is_open)

    def _park(self, changes: Mapping[EntryId, Held | None]) -> None:
        """Change the sockets in the keeper's queues, starting or stopping the keeper as needed."""
        if not any(self._open_entries(self._held)):
            self.stop()
            return
        try:
            if self._parked is None or self._process is None or self._process.poll() is not None:
                entries = self._open_entries(self._held)
                self._start().change({(held.kind, held.key): held for held in entries})
            else:
                self._parked.change(changes)
        except OSError as error:
            log.warning("keeper.unavailable", reason=str(error))
            self.stop()

    def _start(self) -> ParkedSockets:
        self._disconnect()
        self._parked = ParkedSockets()
        with protocol.listen(self._path) as control:
            descriptors = (self._parked.fileno(), control.fileno())
            self._process = start_keeper(self._path.parent, descriptors)
        processes.write_pid_file(self._path.with_name(PID_FILE), self._process.pid)
        return self._parked
