"""Runs a Raft node in its own thread, so that the manager's other work delays no heartbeat.

The state machine and all callers stay in the main loop. The thread sends entries and changes of
status to it through one queue. At the end of each call, it adds a marker to that queue, for which
the caller waits. So when a call returns or fails, the state machine has applied everything that the
node had applied by then.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any, Final, TypeVar

import structlog
import uvloop

from manager.raft.events import RaftRole
from manager.raft.node import RaftNode, RaftStatus
from manager.replication import DroppedError, QuorumLostError, StateMachine
from swarm.errors import InvariantError, SwarmError, UnavailableError
from swarm.timing import MAIN_LOOP_TIMEOUT
from swarm.util.threads import finish

T = TypeVar("T")

PRIORITY: Final = -10
"""The nice value of the Raft thread.

It needs little CPU time, but must be scheduled promptly even on a busy machine.
"""

log = structlog.get_logger("manager.raft")


async def call_in(loop: asyncio.AbstractEventLoop, call: Callable[[], Awaitable[T]]) -> T:
    """Await ``call`` in another thread's event loop. Cancelling the caller cancels the call.

    The result may overtake callbacks that the other thread has scheduled in the caller's loop.
    """

    async def run() -> T:
        return await call()

    return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(run(), loop))


class RaftThread:
    """A :class:`manager.replication.Log` that runs a :class:`RaftNode` in a separate thread.

    Args:
        machine: the state machine, which is only called from the main loop.
        create_node: returns the node that drives a state machine.
        create_event: returns an event on which the Raft thread can wait for the main loop.
    """

    def __init__(
        self,
        machine: StateMachine,
        create_node: Callable[[StateMachine], RaftNode],
        create_event: Callable[[], threading.Event] = threading.Event,
    ) -> None:
        self._create_event = create_event
        self._main = asyncio.get_running_loop()
        self._machine = _MachineProxy(machine, self._main)
        self._node = create_node(self._machine)
        self._node.on_status(self._send_status)
        self._loop: asyncio.AbstractEventLoop | None = None
        """The thread's event loop, while it accepts calls."""
        self._started = asyncio.Event()
        self._status: RaftStatus | None = None
        self._callbacks: dict[Callable[[RaftStatus], None], None] = {}

    async def run(self) -> None:
        """Run the Raft thread until cancelled, then wait for it to exit."""
        loop = self._loop = uvloop.new_event_loop()
        stop = asyncio.Event()
        with ThreadPoolExecutor(1, thread_name_prefix="raft") as thread:
            ended = thread.submit(_run_loop, loop, stop)
            self._started.set()
            try:
                await call_in(loop, self._run_node)
            finally:
                self._loop = None
                loop.call_soon_threadsafe(stop.set)
                await finish(ended)
                # A caller may notice a failure first, and have this task cancelled.
                failure = self._machine.failure or self._node.failure
                if failure:
                    raise failure

    async def call(self, call: Callable[[], Awaitable[T]]) -> T:
        """Await ``call`` in the Raft thread, and then wait until the main loop has its effects.

        Raises:
            UnavailableError: the thread is not running, or has exited during the call.
        """
        if self._loop is None:
            raise _not_running()
        caught_up = asyncio.Event()

        async def run() -> T:
            try:
                return await call()
            finally:
                self._machine.mark(caught_up)

        try:
            result = await call_in(self._loop, run)
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise
            raise QuorumLostError("The manager stopped during the call.") from None
        except SwarmError:
            await caught_up.wait()
            raise
        await caught_up.wait()
        if self._machine.failure is not None:
            raise _not_running() from self._machine.failure
        return result

    async def ping(self) -> None:
        """Wait until the thread's event loop responds. This needs neither the disk nor a quorum."""
        with contextlib.suppress(UnavailableError):
            await self.call(partial(asyncio.sleep, 0))

    async def ready(self) -> None:
        await self._started.wait()
        await self.call(self._node.ready)

    async def stop_gracefully(self) -> None:
        with contextlib.suppress(UnavailableError):
            await self.call(self._node.stop_gracefully)

    async def propose(self, data: bytes) -> Any:
        applied = await self.call(partial(self._propose, data, self.status))
        return applied.result(timeout=0)

    async def read_barrier(self) -> int:
        return await self.call(self._node.read_barrier)

    async def settled(self) -> None:
        with contextlib.suppress(UnavailableError):
            while not self.status.settled:
                await self.call(self._node.settled)

    async def add_member(self, *, raft_id: int, node_id: str, addr: str) -> None:
        await self.call(partial(self._node.add_member, raft_id=raft_id, node_id=node_id, addr=addr))

    async def promote(self, raft_id: int) -> None:
        await self.call(partial(self._node.promote, raft_id))

    async def update_member(self, *, raft_id: int, addr: str) -> None:
        await self.call(partial(self._node.update_member, raft_id=raft_id, addr=addr))

    async def remove(self, raft_id: int) -> None:
        await self.call(partial(self._node.remove, raft_id))

    async def transfer_leadership(self) -> int:
        return await self.call(self._node.transfer_leadership)

    async def lock(self, old: bytes | None, new: bytes | None) -> None:
        await self.call(partial(self._node.lock, old, new))

    def quorum(self, managers: int) -> int:
        return managers // 2 + 1

    @property
    def access(self) -> bytes:
        return b""

    @property
    def status(self) -> RaftStatus:
        """The last status that the node has reported."""
        if self._status is None or self._loop is None:
            raise _not_running()
        return self._status

    @property
    def write_seconds(self) -> float:
        return self._node.write_seconds

    def on_status(self, callback: Callable[[RaftStatus], None]) -> Callable[[], None]:
        self._callbacks[callback] = None
        return partial(self._callbacks.pop, callback, None)

    def _set_status(self, new: RaftStatus) -> None:
        old = self._status
        self._status = new
        if self._loop is not None and (
            old is None or _notified_fields(old) != _notified_fields(new)
        ):
            for callback in tuple(self._callbacks):
                callback(new)

    # In the thread --------------------------------------------------------------------------------

    def _send_status(self, status: RaftStatus) -> None:
        self._machine.send(partial(self._set_status, status))

    async def _run_node(self) -> None:
        """Run the node until it or the state machine fails."""
        tasks = [
            asyncio.create_task(self._node.run()),
            asyncio.create_task(self._machine.watch()),
            asyncio.create_task(self._watch_main_loop()),
        ]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            done.pop().result()
        finally:
            for task in tasks:
                task.cancel()

    async def _watch_main_loop(self) -> None:
        """Pause Raft while the main loop is stuck, so that an unresponsive leader is replaced."""
        while True:
            answered = self._create_event()
            self._main.call_soon_threadsafe(answered.set)
            await asyncio.sleep(MAIN_LOOP_TIMEOUT)
            if not answered.is_set():
                log.warning("raft.paused", reason="the manager is stuck")
                answered.wait()

    async def _propose(self, data: bytes, seen: RaftStatus) -> Any:
        """Propose a command, unless this manager became the leader after the caller's read."""
        status = self._node.status
        if status.role is RaftRole.LEADER and (seen.role, seen.term) != (status.role, status.term):
            raise DroppedError("This manager has just become the leader; try again.")
        return await self._node.propose(data)


class _MachineProxy:
    """A proxy through which the Raft thread queues state machine calls for the main loop.

    Attributes:
        failure: why the state machine cannot go on. All later calls fail with it.
    """

    def __init__(self, machine: StateMachine, main: asyncio.AbstractEventLoop) -> None:
        self.failure: Exception | None = None
        self._machine = machine
        self._main = main
        self._calls: list[Callable[[], None]] = []
        self._failed: Future[None] = Future()
        self._failed.set_running_or_notify_cancel()  # so that it cannot be cancelled

    async def watch(self) -> None:
        """Wait until the state machine fails, and raise its error."""
        await asyncio.wrap_future(self._failed)

    def apply(self, index: int, data: bytes) -> Future[Any]:
        return self.send(partial(self._machine.apply, index, data), may_refuse=True)

    def restore(self, index: int, data: bytes) -> None:
        self.send(partial(self._machine.restore, index, data))

    def capture(self) -> Callable[[], bytes]:
        captured = self.send(self._machine.capture)
        return lambda: captured.result()()  # noqa: PLW0108  # The encoding thread waits.

    def send(self, call: Callable[[], T], *, may_refuse: bool = False) -> Future[T]:
        """Queue a call for the main loop, and return a future for its result.

        An exception is fatal to Raft, unless ``may_refuse`` is set and it is an ordinary
        SwarmError.
        """
        result: Future[T] = Future()

        def run() -> None:
            if self.failure is not None:
                result.set_exception(self.failure)
                return
            try:
                result.set_result(call())
            except Exception as error:  # noqa: BLE001  # raised in the thread
                result.set_exception(error)
                refused = isinstance(error, SwarmError) and not isinstance(error, InvariantError)
                if not (refused and may_refuse):
                    self.failure = error
                    self._failed.set_exception(error)

        if not self._calls:
            asyncio.get_running_loop().call_soon(self._flush)
        self._calls.append(run)
        return result

    def mark(self, reached: asyncio.Event) -> None:
        """Have the main loop set an event once it has run all calls that are queued so far."""
        self._calls.append(reached.set)
        self._flush()

    def _flush(self) -> None:
        """Send the queued calls to the main loop as one batch."""
        calls = self._calls
        if not calls:
            return
        self._calls = []

        def run() -> None:
            for call in calls:
                call()

        self._main.call_soon_threadsafe(run)


def _run_loop(loop: asyncio.AbstractEventLoop, stop: asyncio.Event) -> None:
    """Run an event loop until ``stop`` is set; then cancel its tasks and wait for them."""
    with contextlib.suppress(PermissionError):
        os.nice(PRIORITY)  # On Linux, this affects only the calling thread.
    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.run(stop.wait())


def _notified_fields(status: RaftStatus) -> object:
    """Return the status fields whose changes trigger the status callbacks."""
    return status.role, status.term, status.leader_id, status.members


def _not_running() -> UnavailableError:
    return UnavailableError("The raft node is not running.")
