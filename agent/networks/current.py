"""Tracks whether this node's networks run, and notices when their start stalls."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from agent.dataplane.stall_watch import StallWatch
from agent.networks.networks import Networks
from agent.watched import Changes
from swarm.errors import UnavailableError
from swarm.reports.problems import status_message


class CurrentNetworks:
    """This node's networks, for the components that also work without them.

    A start is stalled if it makes no progress for as long as a stalled data plane. Retries after
    a failure are no progress.

    Args:
        running: networks that have already started.
        changed: called when the networks start, end, fail or stall.
        adopted: returns how much of the kernel's state the data plane has taken over so far.

    Attributes:
        running: the networks, or None until they have started.
        failure: the last error of networks that do not run; empty during their first start.
    """

    def __init__(
        self,
        running: Networks | None = None,
        *,
        changed: Callable[[], None],
        adopted: Callable[[], int],
    ) -> None:
        self.running = running
        self.failure = ""
        self._changed = changed
        self._changes = Changes()
        self._step = ""
        self._progress: str | None = None
        self._adopted = adopted
        self._last_adopted = 0
        self._watch = StallWatch(self._position, self._notify)

    def _position(self) -> object:
        if not self._is_troubled:
            self._last_adopted = self._adopted()
        return None if self._progress is None else (self._progress, self._last_adopted)

    def waiting_for(self, step: str) -> None:
        """Record what the start waits for next. A stall lasts until the whole start is complete."""
        self._step = step
        if self._progress is None or not self._is_troubled:
            self._progress = step
        self._watch.start()
        self._notify()

    def set_running(self, networks: Networks) -> None:
        self.running = networks
        self.failure = ""
        self._stop_timing()

    async def finish_start(self, step: str, wait: Callable[[], Awaitable[None]]) -> None:
        """Time a last step that only new containers need, while the networks already run."""
        self.waiting_for(step)
        await wait()
        if self.running:  # Otherwise, the next start is being timed.
            self._stop_timing()

    def set_stopped(self) -> None:
        self.running = None
        self._stop_timing()

    def _stop_timing(self) -> None:
        self._progress = None
        self._watch.stop_if_idle()
        self._notify()

    def set_failure(self, reason: str) -> None:
        self.failure = reason
        self._notify()

    def _notify(self) -> None:
        self._changes.notify()
        self._changed()

    @property
    def is_stalled(self) -> bool:
        """Whether the start or the data plane is stalled, so that no task can be connected."""
        return bool(self._watch.stalled_seconds or (self.running and self.running.is_stalled))

    @property
    def is_starting(self) -> bool:
        """Whether a start has begun, and has neither ended, failed nor stalled."""
        return self._progress is not None and not self._is_troubled

    @property
    def _is_troubled(self) -> bool:
        return bool(self.failure) or self.is_stalled

    @property
    def stalled_start(self) -> str:
        """A message with a remedy if the start is stalled, or an empty string."""
        if not self._watch.stalled_seconds:
            return ""
        return status_message(
            f"its networks have not started, and wait for {self._step}",
            "check the host's load and disks, and look for blocked tasks in 'dmesg'; "
            "drain the node to move its tasks",
        )

    def require(self) -> Networks:
        """Return the networks, or raise UnavailableError if they do not run."""
        if self.running is None:
            raise UnavailableError("this node's networks are not running")
        return self.running

    async def started(self) -> Networks:
        """Wait until the networks run, and return them."""
        await self._changes.until(lambda: self.running)
        return self.require()

    async def stopped(self) -> None:
        """Wait until the networks do not run."""
        await self._changes.until(lambda: self.running is None)

    async def settled(self) -> None:
        """Wait until the networks run, or their start has failed or stalled."""
        await self._changes.until(lambda: self.running or self._is_troubled)
