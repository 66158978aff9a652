"""The keeper: the product's bookkeeping and its handling of leases, without passing sockets."""

import asyncio
import contextlib

from agent.keeper import lease
from agent.keeper.keeper import SocketKeeper
from agent.keeper.protocol import LEASE
from support.control_plane.hosts import Thread, crash, this_host

STAND_INS = {LEASE: lease.enforce}
"""What the keeper does with each kind of entry. It only holds the others."""


class KeeperProcess(contextlib.AbstractContextManager):
    """Serves the entries of a daemon that has ended. It is also the next daemon's link to it."""

    def __init__(self, host, entries):
        self.thread = Thread(host, "keeper")
        self._served = {self.thread.spawn(self._serve(held)): held for held in entries}

    async def _serve(self, held):
        await (STAND_INS[held.kind](held) if held.kind in STAND_INS else asyncio.Future())

    def entries(self):
        if self.thread.is_dead:
            return []
        return [held for task, held in self._served.items() if held.is_needed and not task.done()]

    def send(self, _):
        """Exit, because the next daemon has taken over."""
        crash(self.thread)

    def close(self):
        """Go on serving, because the next daemon has ended too."""

    def __exit__(self, *_):
        self.close()


class _Socket:
    def fileno(self):
        return 0

    def close(self):
        """It has no descriptor."""


class Keeper(SocketKeeper):
    """The daemon's side. Its process starts to serve when the daemon leaves or is killed."""

    def __init__(self, run_dir):
        super().__init__(run_dir)
        self._host = this_host()
        self._host.agent.keeper = self

    def take_over(self):
        previous = self._host.agent.keeper_process
        for held in previous.entries() if previous else ():
            self.inherited[held.kind][held.key] = held
            self._held[held.kind].append(held)
            self._previous.setdefault(previous, set()).add(held.kind)

    async def run(self):
        """The process never dies."""

    def _park(self, *_):
        for kind, entries in self._held.items():
            for held in entries:
                held.close()
            self._held[kind] = [held._replace(sockets=(_Socket(),)) for held in entries]
        self._parked = list(self._open_entries(self._held))

    _parked = ()

    def _activate(self):
        if not self._has_left and self._parked:
            self._host.agent.keeper_process = KeeperProcess(self._host, self._parked)
        self._has_left = True
