from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp import web

from swarm.docker.client import Engine, EngineError
from swarm.errors import UnavailableError


async def _info(request: web.Request) -> web.Response:
    return web.json_response({"path": request.path, "query": dict(request.query)})


async def _conflict(_: web.Request) -> web.Response:
    return web.json_response({"message": "network blue already exists"}, status=409)


async def _removed(_: web.Request) -> web.Response:
    return web.Response(status=204)


async def _silent(_: web.Request) -> web.Response:
    await asyncio.Event().wait()
    raise AssertionError


async def _events(request: web.Request) -> web.StreamResponse:
    response = web.StreamResponse()
    await response.prepare(request)
    await response.write(b'{"Type": "container"}\n{"Type": ')
    await response.write(b'"network"}\n')
    return response


@pytest.fixture
async def engine(tmp_path: Path) -> AsyncIterator[Engine]:
    application = web.Application()
    application.add_routes(
        [
            web.get("/info", _info),
            web.post("/networks/create", _conflict),
            web.get("/silent", _silent),
            web.get("/events", _events),
            web.delete("/networks/blue", _removed),
        ]
    )
    runner = web.AppRunner(application, shutdown_timeout=0.1)
    await runner.setup()
    await web.UnixSite(runner, str(tmp_path / "docker.sock")).start()
    client = Engine(tmp_path / "docker.sock")
    try:
        yield client
    finally:
        await client.close()
        await runner.cleanup()


async def test_calls_and_empty_answers(engine: Engine) -> None:
    assert await engine.call("GET", "/info", query={"all": "1"}) == {
        "path": "/info",
        "query": {"all": "1"},
    }
    assert await engine.call("DELETE", "/networks/blue") is None


async def test_rejected_calls_raise_the_engines_message(engine: Engine) -> None:
    with pytest.raises(EngineError, match=r"^network blue already exists$") as caught:
        await engine.call("POST", "/networks/create", {"Name": "blue"})
    assert caught.value.code == 409


async def test_events_are_read_line_by_line(engine: Engine) -> None:
    assert [event["Type"] async for event in engine.events({})] == ["container", "network"]


async def test_an_engine_that_does_not_answer(engine: Engine, tmp_path: Path) -> None:
    with pytest.raises(UnavailableError, match="is not responding"):
        await engine.call("GET", "/silent", timeout=0.05)
    absent = Engine(tmp_path / "absent.sock")
    with pytest.raises(UnavailableError, match="is not available"):
        await absent.call("GET", "/info")
    await absent.close()
