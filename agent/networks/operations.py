"""Runs network changes to completion, even if the requesting client disconnects."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Concatenate, ParamSpec, Protocol, TypeVar

import structlog

from agent.watched import Changes
from swarm.errors import InvariantError, PreconditionError, UnavailableError

P = ParamSpec("P")
T = TypeVar("T")
Owner = TypeVar("Owner", bound="HasOperations")

log = structlog.get_logger(component="networks")


class Operations:
    """Runs coroutines in a task group, shielded from their caller's cancellation.

    Attributes:
        group: None before it is open and during shutdown, when no operation can start.
    """

    def __init__(self) -> None:
        self.group: asyncio.TaskGroup | None = None
        self._awaited = 0
        self._changes = Changes()

    async def idle(self, seconds: float) -> None:
        """Wait until no caller waits for an operation, but no longer than ``seconds``."""
        await self._changes.until(lambda: not self._awaited, seconds)

    async def lull(self, seconds: float) -> None:
        """Wait until no caller has waited for an operation for ``seconds``."""
        while await self._changes.until(lambda: self._awaited, seconds):
            await self._changes.until(lambda: not self._awaited)

    async def run(self, operation: Coroutine[Any, Any, T]) -> T:
        """Run an operation, and return its result or propagate its exception."""
        if self.group is None:
            operation.close()
            raise PreconditionError("this node's networks are not running")
        task = self.group.create_task(_outcome(operation))
        self._awaited += 1
        self._changes.notify()
        try:
            await asyncio.wait((task,))
        finally:
            self._awaited -= 1
            self._changes.notify()
        if task.cancelled():
            raise UnavailableError("the daemon is shutting down")
        result = task.result()
        if isinstance(result, Exception):
            raise result
        return result

    def start(self, operation: Coroutine[Any, Any, None]) -> None:
        """Run an operation in the background; during shutdown, do nothing."""
        if self.group is None:
            operation.close()
        else:
            self.group.create_task(_logged(operation))


class HasOperations(Protocol):
    """A class whose methods can be decorated with :func:`operation`."""

    operations: Operations


def operation(
    method: Callable[Concatenate[Owner, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Owner, P], Coroutine[Any, Any, T]]:
    """Decorate a method so that it runs to completion even if its caller is cancelled."""

    async def run(self: Owner, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return await self.operations.run(method(self, *args, **kwargs))

    return run


async def _outcome(operation: Coroutine[Any, Any, T]) -> T | Exception:
    """Return an exception instead of raising it, which would cancel the whole task group."""
    try:
        return await operation
    except InvariantError:
        raise
    except Exception as error:  # noqa: BLE001  # the caller raises or logs it
        return error


async def _logged(operation: Coroutine[Any, Any, None]) -> None:
    error = await _outcome(operation)
    if error is not None:
        log.warning("operation.failed", reason=str(error))
