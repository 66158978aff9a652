"""Receives stop orders and queries on the gossip port while gossip does not run.

The keeper process listens, and so does a daemon that is locked or still starting. Neither answers
gossip, so other nodes do not mistake them for a working daemon.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import structlog

from agent.keeper import order_files
from agent.keeper.order_port import OrderPort
from agent.keeper.orders import StopOrders, StoppableTask
from agent.linux.init_process import InitProcess, signal_number
from swarm.contract import GOSSIP_PORT
from swarm.keeper_protocol import may_be_request
from swarm.timing import MIN_HOST_SILENCE

BIND_PAUSE: Final = 0.25
"""Seconds between two attempts to bind the port, which the previous process may still hold."""

log = structlog.get_logger(component="keeper")


class OrderListener:
    """Runs :class:`~agent.keeper.orders.StopOrders` on this host's port and processes.

    Args:
        run_dir: has the daemon's briefing.
        before_signal: is called in a thread before a task is sent any signal.
        port: opens the socket.
        processes: finds the tasks' processes.
    """

    def __init__(
        self,
        run_dir: Path,
        *,
        before_signal: Callable[[], None] = lambda: None,
        port: Callable[[str], OrderPort] = OrderPort,
        processes: type[InitProcess] = InitProcess,
    ) -> None:
        self._run_dir = run_dir
        self._before_signal = before_signal
        self._port = port
        self._processes = processes

    async def listen(self) -> None:
        """Take orders until cancelled. Return at once if no daemon has left a briefing."""
        port = await self._bind()
        if port is None:
            return
        with contextlib.closing(port):
            # Only now has the previous holder of the port finished writing the files.
            orders = self._load_orders()
            while orders is not None:
                received = await port.receive(_seconds_until(orders.next_kill))
                if received is not None and may_be_request(received[0]):
                    request, sender = received
                    now = time.monotonic()
                    if answer := await asyncio.to_thread(orders.answer_untrusted, request, now):
                        port.send(answer, sender)
                if _seconds_until(orders.next_kill) == 0:
                    await asyncio.to_thread(orders.kill_overdue, time.monotonic())

    async def finish_stops(self) -> None:
        """Kill the tasks that have had their stop signal, each at the end of its grace period."""
        orders = self._load_orders()
        while orders is not None and (seconds := _seconds_until(orders.next_kill)) is not None:
            await asyncio.sleep(seconds)
            await asyncio.to_thread(orders.kill_overdue, time.monotonic())

    async def _bind(self) -> OrderPort | None:
        began = time.monotonic()
        is_reported = False
        while briefing := order_files.load_briefing(self._run_dir):
            try:
                return self._port(briefing.host)
            except OSError as error:
                if not is_reported and time.monotonic() - began > MIN_HOST_SILENCE:
                    is_reported = True
                    log.warning("keeper.port.unavailable", port=GOSSIP_PORT, reason=str(error))
            await asyncio.sleep(BIND_PAUSE)
        return None

    def _load_orders(self) -> StopOrders | None:
        briefing = order_files.load_briefing(self._run_dir)
        if briefing is None:
            return None
        return StopOrders(briefing, order_files.stop_signals(self._run_dir), self)

    def _find(self, task: StoppableTask) -> InitProcess | None:
        if not task.container_id:
            return None
        process = self._processes.open(Path(task.directory), task.container_id)
        return process or self._processes.find(task.container_id)

    def is_visible(self, task: StoppableTask) -> bool:
        """Return whether a task's process is in its last known directory."""
        if not task.container_id:
            return False
        if process := self._processes.open(Path(task.directory), task.container_id):
            process.close()
        return process is not None

    def is_running(self, task: StoppableTask) -> bool:
        process = self._find(task)
        if process is None:
            return False
        with contextlib.closing(process):
            return not process.has_ended()

    def send_signal(self, task: StoppableTask, name: str) -> None:
        if process := self._find(task):
            with contextlib.closing(process):
                self._before_signal()
                process.send_signal(signal_number(name))

    def record_stop(self, task_id: str, now: float) -> None:
        log.info("task.stop.ordered", task=task_id)
        order_files.record_stop_signal(self._run_dir, task_id, now)


def _seconds_until(moment: float | None) -> float | None:
    return None if moment is None else max(moment - time.monotonic(), 0)
