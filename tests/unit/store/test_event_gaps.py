"""A resumed stream of the swarm's events is complete, or breaks off."""

import asyncio
import contextlib
from types import SimpleNamespace

import pytest
from support.waiting import until

from manager.rpc import events as rpc
from manager.rpc.requests import StoreClient
from manager.store import watch
from swarm.model import Annotations, Config, ConfigSpec, Task
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.handlers.events import _swarm_events, needs_swarm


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
        else:
            monkeypatch.setattr(rpc, "MAX_PAST", 3)
        for name in "abc":
            await create(store, config(name))
        async with follow(store, position) as events:
            if limit:
                with pytest.raises(RefusedError, match="no longer has all events"):
                    await anext(events)
            else:
                assert [(await anext(events)).id for _ in "abc"] == list("abc")


async def test_a_quiet_stream_survives_a_snapshot(running):
    async with running() as (store, _):
        position = {"swarm": 0}
        async with follow(store, position) as events:
            waiting = asyncio.ensure_future(anext(events))
            for number in range(5):
                await create(store, Task(id=f"task{number}"))
            await until(lambda: position.get("swarm_index") == store.index)
            waiting.cancel()
            await asyncio.wait([waiting])
        store._history.reset(store.index)
        await create(store, config("a"))
        async with follow(store, position) as events:
            assert (await anext(events)).id == "a"


@pytest.mark.parametrize("is_manager", [True, False])
async def test_a_stream_fails_if_its_end_falls_into_an_outage(is_manager):
    def events(request, limit):
        raise RefusedError(503, "the manager is starting")

    async def info():
        return SimpleNamespace(manager=is_manager)

    exchange = SimpleNamespace(position={"swarm": 0, "swarm_index": 7})
    call = SimpleNamespace(daemon=SimpleNamespace(events=events, info=info), exchange=exchange)
    with pytest.raises(RefusedError if is_manager else StopAsyncIteration):
        await anext(_swarm_events(call, 1))


@pytest.mark.parametrize(
    ("filters", "is_needed"),
    [
        ({}, True),
        ({"type": ["container"]}, False),
        ({"type": ["container", "network"]}, True),
        ({"scope": ["local"]}, False),
        ({"event": ["die", "start"]}, False),
        ({"event": ["die", "update"]}, True),
        ({"label": ["com.docker.compose.project=shop"]}, False),
        ({"label": ["name=web", "replicas.new"]}, True),
    ],
)
def test_a_stream_depends_on_the_swarm_only_if_its_events_can_match(filters, is_needed):
    assert needs_swarm(filters) is is_needed
