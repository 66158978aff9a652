"""Machines, their processes, and TCP connections between them. Times are in milliseconds."""

import asyncio
import itertools
from collections import deque
from functools import partial

from support.managers.loop import VirtualLoop
from swarm import timing

FIRST_RETRANSMISSION = 200
ACK_TIMEOUT = 60_000
"""A connection ends if its data is unacknowledged for this long (``swarm.net.sockets.tune``)."""
MANAGER_ACK_TIMEOUT = round(1000 * timing.MANAGER_ACK_TIMEOUT)


class _Task(asyncio.Task):
    """A task whose place in a set does not depend on its address, so that seeds repeat."""

    def __init__(self, coroutine, number, **options):
        self._number = number
        super().__init__(coroutine, **options)

    def __hash__(self):
        return self._number


class Thread(VirtualLoop):
    """The event loop of one thread. It runs unless it is held for some reason."""

    def __init__(self, host, name, work=None):
        super().__init__(host.clock, work=work)
        self.host = host
        self.name = f"{host.name} {name}"
        self.is_dead = False
        self._holds = set()
        self._numbers = itertools.count()
        self._tasks = {}
        self._signal_handlers = {}
        self._has_own_work = work is not None
        host.threads.append(self)

    def run_in_executor(self, executor, func, *args):
        if self._has_own_work:
            return super().run_in_executor(executor, func, *args)
        result = self.create_future()
        work = partial(func, *args)
        self.host.blocking.call(_name_of(work), partial(self.run, _compute, result, work))
        return result

    def add_signal_handler(self, number, handler):
        self._signal_handlers[number] = handler

    def send_signal(self, number):
        self.run(self._signal_handlers[number])

    def time(self):
        return (self._clock.now - self.host.lost_time) / 1000

    def create_task(self, coro, **options):
        task = _Task(coro, next(self._numbers), loop=self, **options)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    def call_soon_threadsafe(self, callback, *args, context=None):
        if not self._ready:
            self._clock.after(0, self.turn)
        return self.call_soon(callback, *args, context=context)

    def run(self, callback, *args):
        """Run a callback as soon as this thread can."""
        if not self.is_dead:
            self.call_soon(callback, *args)
            self.turn()

    def hold(self, reason):
        self._holds.add(reason)
        self.paused = True

    def release(self, reason):
        self._holds.discard(reason)
        self.paused = bool(self._holds)
        self._clock.after(0, self.turn)

    def call_exception_handler(self, context):
        if not self.is_dead:
            super().call_exception_handler(context)


def _name_of(work):
    """Return the name of the function that a call in another thread runs."""
    while isinstance(work, partial):
        is_wrapper = getattr(work.func, "__qualname__", "") == "Context.run"
        work = work.args[0] if is_wrapper else work.func
    return getattr(work, "__qualname__", "")


class BlockingCalls:
    """The calls that a host's processes make in other threads, such as reads of files.

    Attributes:
        called: the names of the functions that have been called.
    """

    def __init__(self, clock):
        self.called = set()
        self._clock = clock
        self._hung = {}

    def call(self, name, finish):
        self.called.add(name)
        if name in self._hung:
            self._hung[name].append(finish)
        else:
            self._clock.after(0, finish)

    def hang(self, name):
        self._hung[name] = []

    def heal(self):
        for finish in itertools.chain(*self._hung.values()):
            self._clock.after(0, finish)
        self._hung.clear()


def _compute(result, work):
    if not result.cancelled():
        try:
            result.set_result(work())
        except Exception as error:  # noqa: BLE001  # the caller gets it
            result.set_exception(error)


def this_host():
    return asyncio.get_running_loop().host


def call_in(thread, function, *args):
    """Run a coroutine function in another thread of this host, and return a future of its result.

    Cancelling that future does not cancel the call.
    """
    caller = asyncio.get_running_loop()
    result = caller.create_future()

    def answer(task):
        if result.done():
            return
        if task.cancelled():
            result.set_exception(ConnectionError())
        elif task.exception():
            result.set_exception(task.exception())
        else:
            result.set_result(task.result())

    def finished(task):
        task.cancelled() or task.exception()  # the caller may never retrieve it
        thread.host.clock.after(0, partial(caller.run, answer, task))

    def start():
        thread.create_task(function(*args)).add_done_callback(finished)

    thread.host.clock.after(0, partial(thread.run, start))
    return result


def crash(thread):
    """End a thread like SIGKILL does. Its tasks only unwind when the world is closed."""
    thread.is_dead = True
    thread.hold("dead")
    for connection in tuple(thread.host.connections):
        connection.close(thread)


def kill(*threads):
    """End the threads of a process. Their tasks unwind, but nothing leaves the process."""
    for thread in threads:
        thread.is_dead, thread.paused = True, False
        thread.failures.clear()
        thread.host.threads.remove(thread)
        for connection in tuple(thread.host.connections):
            connection.close(thread)
    for _ in range(10):
        for thread in threads:
            for task in tuple(thread._tasks):
                task.cancel()
            thread.turn()
    for thread in threads:
        thread.hold("dead")


class Absent:
    """A part that is not simulated. Whatever is done with it succeeds and has no effect."""

    def __init__(self, *_, **__):
        pass

    def __getattr__(self, _):
        return self

    def __call__(self, *_, **__):
        return self

    def __await__(self):
        yield from ()
        return self

    async def run(*_, **__):
        pass

    follow = search = run


class Responsiveness:
    """How the calls to a kernel or an engine go.

    Attributes:
        longest_ms: the longest time that a call takes, unless it hangs.
        failure_rate: the share of calls that fail.
    """

    USUAL_MS = 3

    def __init__(self, clock, rng):
        self._clock = clock
        self._rng = rng
        self._hung = None
        self.heal()

    @property
    def is_healthy(self):
        return self._hung is None and not self.failure_rate and self.longest_ms == self.USUAL_MS

    def hang(self):
        self._hung = self._hung or []

    def heal(self):
        self.longest_ms, self.failure_rate = self.USUAL_MS, 0
        hung, self._hung = self._hung, None
        for finish in hung or ():
            self.later(finish)

    def fails(self):
        return self.failure_rate and self._rng.random() < self.failure_rate

    def later(self, finish):
        """Call a function when a call that begins now is complete."""

        def unless_hung():
            finish() if self._hung is None else self._hung.append(finish)

        self._clock.after(int(self._rng.random() * self.longest_ms), unless_hung)

    async def wait(self):
        thread = asyncio.get_running_loop()
        done = thread.create_future()
        self.later(partial(thread.run, lambda: done.done() or done.set_result(None)))
        await done


class Host:
    """A machine.

    Attributes:
        unreachable: the hosts to which its packets are lost.
        filtered: the hosts whose port 2377 it cannot reach, although they reach its own.
        delay: what its link adds to the time of each packet.
        directory: holds its files.
        lost_time: how long its monotonic clock has stood still.
    """

    def __init__(self, clock, number, delay, directory):
        self.clock = clock
        self.number = number
        self.name = f"n{number}"
        self.address = f"192.0.2.{number}"
        self.delay = delay
        self.directory = directory / self.name
        self.unreachable = set()
        self.filtered = set()
        self.lost_time = 0
        self.blocking = BlockingCalls(clock)
        self.threads = []
        self.connections = {}
        self.manager = self.agent = self.kernel = self.engine = None

    def __repr__(self):
        return self.name

    def latency(self, other):
        return 0 if other is self else self.delay + other.delay

    def exchanges_with(self, other):
        return other not in self.unreachable and self not in other.unreachable

    def connects_to(self, other):
        return self.exchanges_with(other) and other not in self.filtered


class Connection:
    """A TCP connection between two threads. A segment is a callback that its receiver runs.

    Attributes:
        on_close: what each thread does when it learns that the connection has ended.
    """

    def __init__(self, client, server):
        self.client, self.server = client, server
        self.on_close = {}
        self._clock = client.host.clock
        self._ack_timeout = MANAGER_ACK_TIMEOUT if client.host.manager else ACK_TIMEOUT
        self._unsent = {client: deque(), server: deque()}
        self._last_arrival = {client: 0, server: 0}
        client.host.connections[self] = server.host.connections[self] = None

    @property
    def is_retransmitting(self):
        return bool(self._unsent[self.client])

    def send(self, sender, segment):
        if sender in self.on_close:
            self._unsent[sender].append(segment)
            if len(self._unsent[sender]) == 1:
                self._transmit(sender, 0)

    def close(self, thread):
        if thread in self.on_close:
            self.send(thread, partial(self._ended, self._peer_of(thread)))
            self._ended(thread)

    def _peer_of(self, thread):
        return self.server if thread is self.client else self.client

    def _ended(self, thread):
        self.on_close.pop(thread, bool)()
        if not self.on_close:
            self.client.host.connections.pop(self, None)
            self.server.host.connections.pop(self, None)

    def _transmit(self, sender, waited):
        receiver, unsent = self._peer_of(sender), self._unsent[sender]
        if waited >= self._ack_timeout:
            for thread in (sender, receiver):  # the receiver's keepalive takes about as long
                thread.run(self._ended, thread)
        elif self.client.host.connects_to(self.server.host):
            now = self._clock.now
            arrival = max(now + sender.host.latency(receiver.host), self._last_arrival[sender])
            self._last_arrival[sender] = arrival
            while unsent:
                self._clock.after(arrival - now, partial(receiver.run, unsent.popleft()))
        else:
            pause = min(waited + FIRST_RETRANSMISSION, self._ack_timeout - waited)
            self._clock.after(pause, partial(self._transmit, sender, waited + pause))
