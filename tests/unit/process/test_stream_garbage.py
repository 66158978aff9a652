"""When ended streams trigger a garbage collection."""

import asyncio
import gc
import weakref

import pytest

from swarm.process import stream_garbage
from swarm.process.stream_garbage import MIN_STREAMS, OBJECTS_PER_STREAM, StreamCollector


class Cycle:
    def __init__(self):
        self.itself = self


@pytest.fixture
def collector(monkeypatch):
    monkeypatch.setattr(stream_garbage, "DELAY_SECONDS", 0)
    gc.disable()
    yield StreamCollector()
    gc.enable()


async def frees_old_garbage(collector, streams):
    cycle = Cycle()
    gc.collect(1)  # moves it to the oldest generation
    reference = weakref.ref(cycle)
    del cycle
    for _ in range(streams):
        collector.stream_ended()
    await asyncio.sleep(0.01)
    return reference() is None


async def test_garbage_is_freed_once_enough_streams_have_ended(collector):
    assert not await frees_old_garbage(collector, MIN_STREAMS - 1)
    assert await frees_old_garbage(collector, 1)


async def test_a_burst_causes_one_collection(collector):
    before = gc.get_stats()[2]["collections"]
    assert await frees_old_garbage(collector, 20 * MIN_STREAMS)
    assert gc.get_stats()[2]["collections"] == before + 1


async def test_a_large_process_collects_less_often(collector):
    _live = [[] for _ in range(3 * MIN_STREAMS * OBJECTS_PER_STREAM)]
    assert await frees_old_garbage(collector, MIN_STREAMS)
    assert not await frees_old_garbage(collector, 2 * MIN_STREAMS)
    assert await frees_old_garbage(collector, len(gc.get_objects()) // OBJECTS_PER_STREAM)
