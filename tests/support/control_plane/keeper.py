"""The keeper: the product's bookkeeping and its handling of stop orders, without real sockets."""

import asyncio
import contextlib
import errno
from collections import deque
from functools import partial

from agent.keeper.keeper import SocketKeeper
from agent.keeper.order_listener import OrderListener
from agent.keeper.protocol import ORDERS
from agent.keeper.standby import Standby
from agent.watched import Changes
from support.control_plane.containers import Process
from support.control_plane.hosts import Thread, crash, this_host
from swarm import timing

LOAD_SECONDS = 0.3, 4
"""The range of times that a keeper process needs to start."""


class OrderPort:
    """A host's TCP port 7946, for whichever process has bound it."""

    def __init__(self, _):
        self.thread = asyncio.get_running_loop()
        agent = self._agent = self.thread.host.agent
        if agent.has_order_port or (agent.gossip and agent.gossip.member.up):
            raise OSError(errno.EADDRINUSE, "the port is in use")
        agent.order_port = self
        self._datagrams, self._changes = deque(), Changes()

    def deliver(self, datagram, reply):
        self._datagrams.append((datagram, reply))
        self._changes.notify()

    async def receive(self, seconds):
        await self._changes.until(lambda: self._datagrams, seconds and seconds + 0.001)
        return self._datagrams.popleft() if self._datagrams else None

    def send(self, datagram, reply):
        reply(datagram)

    def close(self):
        if self._agent.order_port is self:
            self._agent.order_port = None


def order_listener(run_dir):
    return OrderListener(run_dir, port=OrderPort, processes=Process)


async def ask_keeper(address, order):
    """Carry an order from the leader to a keeper, and the answer back."""
    thread = asyncio.get_running_loop()
    source, answer = thread.host, thread.create_future()
    target = source.agent.world.host_at(address)

    def transmit(sender, receiver, arrive):
        if receiver not in sender.unreachable:
            sender.clock.after(sender.latency(receiver), arrive)

    def reply(datagram):
        settle = partial(thread.run, lambda: answer.done() or answer.set_result(datagram))
        transmit(target, source, settle)

    def arrive():
        if port := target.agent.order_port:
            port.thread.run(port.deliver, order, reply)

    transmit(source, target, arrive)
    with contextlib.suppress(TimeoutError):
        return await asyncio.wait_for(answer, timing.KEEPER_TIMEOUT)
    return None


class KeeperProcess(contextlib.AbstractContextManager):
    """Serves the entries of a daemon that has ended. It is also the next daemon's link to it."""

    def __init__(self, host, entries):
        self.thread = Thread(host, "keeper")
        self._standby = Standby(host.agent.options.run_dir)
        self._served = {self.thread.spawn(self._serve(held)): held for held in entries}

    async def _serve(self, held):
        if held.kind != ORDERS:
            await asyncio.Future()
        agent = self.thread.host.agent
        await asyncio.sleep(agent.world.rng.uniform(*LOAD_SECONDS))
        while True:
            await self._standby.without_successor(order_listener(agent.options.run_dir).listen)

    def set_successor(self, successor):
        self.thread.host.clock.after(
            0, partial(self.thread.run, self._standby._successor.set, successor)
        )

    def entries(self):
        if self.thread.is_dead:
            return []
        for task, held in self._served.items():
            if not held.is_needed:  # as in Standby.run, before it passes the others on
                self.thread.host.clock.after(0, partial(self.thread.run, task.cancel))
        return [held for task, held in self._served.items() if held.is_needed and not task.done()]

    def send(self, _):
        """Exit, because the next daemon has taken over."""
        crash(self.thread)

    def close(self):
        """Go on serving, because the next daemon has ended too."""
        self.set_successor(None)

    def __exit__(self, *_):
        self.close()


class _Socket:
    def fileno(self):
        return 0

    def dup(self):
        return self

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
            previous.set_successor(self)
            self.inherited[held.kind][held.key] = held
            self._previous.setdefault(previous, set()).add(held.kind)
        for kind, entries in self.inherited.items():
            self._held[kind] = dict(entries)

    async def run(self):
        """The process never dies."""

    def _park(self, *_):
        for entries in self._held.values():
            for key, held in entries.items():
                held.close()
                entries[key] = held._replace(sockets=(_Socket(),))
        self._entries = list(self._open_entries(self._held))

    _entries = ()

    def _activate(self):
        if not self._has_left and self._entries:
            agent = self._host.agent
            if agent.keeper_process is not None:
                crash(agent.keeper_process.thread)
            agent.keeper_process = KeeperProcess(self._host, self._entries)
        self._has_left = True
