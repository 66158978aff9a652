"""Values that can be watched."""

import asyncio

from agent.watched import Watched


async def test_a_reader_gets_the_latest_value_after_each_change():
    watched = Watched(1)
    values = aiter(watched)
    assert await anext(values) == 1
    watched.set(2)
    watched.set(3)
    assert await anext(values) == 3
    waiting = asyncio.ensure_future(anext(values))
    watched.set(3)
    await asyncio.sleep(0)
    assert not waiting.done()
    watched.set(4)
    assert await waiting == 4


async def test_waiting_ends_with_the_condition_or_the_time():
    watched = Watched(1)
    assert not await watched.until(lambda: watched.value == 2, 0)
    asyncio.get_running_loop().call_soon(watched.set, 2)
    assert await watched.until(lambda: watched.value == 2, 30)
