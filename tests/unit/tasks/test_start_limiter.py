"""A burst of tasks reaches the engine a few at a time, and a start that hangs blocks no other."""

import asyncio

from agent.tasks.start_limiter import SLOW_START, StartLimiter


async def test_a_start_waits_until_another_has_ended_or_is_slow(virtual_clock):
    limiter, started = StartLimiter(2), []

    async def start(task_id):
        await limiter.acquire(task_id)
        started.append(task_id)

    waiting = {task_id: asyncio.create_task(start(task_id)) for task_id in "123456"}
    await asyncio.sleep(1)
    assert started == [*"12"]
    waiting["3"].cancel()
    for task_id in "113":  # Only the first of these calls frees a place.
        limiter.release(task_id)
    await asyncio.sleep(SLOW_START - 1.5)
    assert started == [*"124"]
    await asyncio.sleep(1)
    assert started == [*"1245"]
    await waiting["6"]
