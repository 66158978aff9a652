"""A resumed stream of the swarm's events is complete, or breaks off."""

import asyncio
import contextlib
from types import SimpleNamespace

import pytest

from manager.rpc import events as rpc
from manager.rpc.requests import StoreClient
from manager.store import watch
from swarm.model import Annotations, Config, ConfigSpec, Task
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.handlers.events import _swarm_events


def follow(store, position):
    """Connect the API's half of the stream directly to the manager's."""
    handler = rpc.Events(StoreClient(store=store, read_barrier=None))
    daemon = SimpleNamespace(events=lambda request, limit: handler.WatchEvents(request, None))
    call = SimpleNamespace(daemon=daemon, exchange=SimpleNamespace(position=position))
    return contextlib.aclosing(_swarm_events(call, None))


async def create(store, item):
    await store.transact(lambda tx: tx.create(item))


def config(name):
    return Config(id=name, spec=ConfigSpec(annotations=Annotations(name=name)))


@pytest.mark.parametrize("limit", [None, (watch, "HISTORY_COMMITS"), (rpc, "MAX_PAST")])
async def test_a_stream_catches_up_or_breaks_off(running, monkeypatch, limit):
    async with running() as (store, _):
        await create(store, Task(id="task"))
        position = {"swarm": 0, "swarm_index": store.index}
        if limit:
            monkeypatch.setattr(*limit, 2)
        for name in "abc":
            await create(store, config(name))
        async with follow(store, position) as events:
            if limit:
                with pytest.raises(RefusedError, match="no longer has all events"):
                    await anext(events)
            else:
                assert [(await anext(events)).id for _ in "abc"] == list("abc")


async def test_a_quiet_stream_keeps_up_with_the_history(running, monkeypatch):
    monkeypatch.setattr(watch, "HISTORY_COMMITS", rpc.PROGRESS_ENTRIES + 2)
    async with running() as (store, _):
        position = {"swarm": 0}
        async with follow(store, position) as events:
            waiting = asyncio.ensure_future(anext(events))
            for number in range(3 * rpc.PROGRESS_ENTRIES):
                await create(store, Task(id=f"task{number}"))
            waiting.cancel()
            await asyncio.wait([waiting])
        assert position["swarm_index"] >= store.index - rpc.PROGRESS_ENTRIES
        await create(store, config("a"))
        async with follow(store, position) as events:
            assert (await anext(events)).id == "a"
