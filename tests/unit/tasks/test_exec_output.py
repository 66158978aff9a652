"""A command's output in virtual time, from a model of Docker's buffers."""

from __future__ import annotations

import asyncio

import pytest
from support.managers.clock import VirtualClock
from support.managers.loop import VirtualLoop

from agent.tasks.exec_output import MAX_BUFFERED, OutputBuffer
from swarm.docker.upgrade import READ_SIZE

BUFFER, PIPES = 16, 3
"""Chunks in Docker's buffer, and on their way to it."""
ENDS_AT = 10


class Engine:
    """Its command writes as fast as it can until ENDS_AT."""

    def __init__(self, *, answers_late: bool = False, silent_until: float = 0) -> None:
        self.clock = VirtualClock()
        self.loop = VirtualLoop(self.clock)
        self.answers_late, self.silent_until = answers_late, silent_until
        self.written = self.waiting = BUFFER + PIPES
        self.calls = 0
        self.output = self.loop.spawn(self._connect()).result()
        self.in_time = self.loop.spawn(self.output.fill())

    async def _connect(self) -> OutputBuffer:
        return OutputBuffer(self, self.has_ended)

    async def read(self) -> bytes:
        await asyncio.sleep(max(0.001, self.silent_until - self.loop.time()))
        if self.loop.time() < ENDS_AT:
            self.written += 1
            self.waiting += 1
        elif self.loop.time() > ENDS_AT + 2:
            self.waiting = min(self.waiting, BUFFER)
        self.waiting -= 1
        return bytes(READ_SIZE) if self.waiting >= 0 else b""

    async def has_ended(self) -> bool:
        self.calls += 1
        if self.answers_late and self.loop.time() >= ENDS_AT:
            await asyncio.sleep(2)
        return self.loop.time() >= ENDS_AT

    def missing_chunks(self) -> float:
        async def count() -> int:
            size = 0
            while data := await self.output.read():
                size += len(data)
            return size

        self.clock.run(60_000)
        return self.written - self.loop.spawn(count()).result() / READ_SIZE


@pytest.mark.parametrize("answers_late", [False, True])
def test_a_slow_client_holds_the_command_back_and_loses_nothing(answers_late: bool) -> None:
    engine = Engine(answers_late=answers_late)
    assert (engine.missing_chunks(), engine.in_time.result()) == (0, True)
    assert engine.written == BUFFER + PIPES + 1


def test_a_daemon_that_was_paused_at_the_end_reports_the_loss() -> None:
    engine = Engine()
    engine.clock.run(9000)
    engine.loop.paused = True
    engine.clock.run(4000)
    engine.loop.paused = False
    engine.loop.turn()
    assert (engine.missing_chunks(), engine.in_time.result()) == (PIPES, False)


def test_a_burst_after_silence_is_complete() -> None:
    engine = Engine(silent_until=ENDS_AT)
    engine.clock.run(9000)
    assert engine.calls == 0
    assert (engine.missing_chunks(), engine.in_time.result()) == (0, True)


def test_memory_is_limited_if_the_engine_does_not_answer() -> None:
    class Hung(Engine):
        async def has_ended(self) -> bool:
            return await asyncio.sleep(1000, False)

    engine = Hung()
    engine.clock.run(60_000)
    assert (engine.written - engine.waiting) * READ_SIZE == MAX_BUFFERED
    engine.in_time.cancel()
    engine.loop.turn()
