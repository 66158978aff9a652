"""Which engine a host uses, with servers that answer like Docker and Podman."""

import asyncio
import contextlib

import pytest
from aiohttp import web
from support.waiting import until

from agent.engines import detect, host
from agent.engines.host import EnginePhase, HostEngine


@contextlib.asynccontextmanager
async def serving(path, component, before_answer=lambda: asyncio.sleep(0)):
    async def answer(request):
        if request.path == "/events":
            await asyncio.get_running_loop().create_future()
        await before_answer()
        return web.json_response({"ApiVersion": "1.41", "Components": [{"Name": component}]})

    runner = web.ServerRunner(web.Server(answer, handler_cancellation=True), shutdown_timeout=0.01)
    await runner.setup()
    await web.UnixSite(runner, str(path)).start()
    yield
    path.unlink()
    await runner.cleanup()


async def test_docker_takes_over_from_podman_but_not_the_other_way(tmp_path, monkeypatch):
    docker, podman = tmp_path / "docker.sock", tmp_path / "podman.sock"
    monkeypatch.setattr(detect, "SOCKETS", (docker, podman))
    for name, value in (("DOCKER", docker), ("RETRY", 0.01), ("CHECK_INTERVAL", 0.01)):
        monkeypatch.setattr(host, name, value)
    engine = HostEngine(None)
    async with asyncio.timeout(30), asyncio.TaskGroup() as group:
        running = group.create_task(engine.run())
        await until(lambda: engine.state.value.phase is EnginePhase.ABSENT)
        async with serving(podman, "Podman Engine"):
            assert (await engine.up()).version.podman
            async with serving(docker, "Engine"):
                await until(lambda: engine.is_up and engine.last.path == docker)
            await until(lambda: not engine.can_run)
            assert not await engine.state.until(lambda: engine.is_up, 0.1)
            assert f"at {docker} has not answered" in engine.state.value.problem
        running.cancel()


@pytest.mark.parametrize("factor", [0, 1e6], ids=["late twice", "always slow"])
async def test_a_late_answer_ends_an_outage(tmp_path, monkeypatch, factor):
    monkeypatch.setattr(host, "SLOW_FACTOR", factor)
    for name in ("RETRY", "CHECK_INTERVAL", "ANSWER_TIMEOUT"):
        monkeypatch.setattr(host, name, 0.01)
    engine, questions = HostEngine(tmp_path / "docker.sock"), asyncio.Queue()

    async def hold():
        questions.put_nowait(answer := asyncio.Event())
        await answer.wait()

    async with (
        asyncio.timeout(30),
        serving(engine.chosen, "Engine", hold),
        asyncio.TaskGroup() as group,
    ):
        running = group.create_task(engine.run())
        for question in ("version", "ping"):
            answer = await questions.get()
            if factor and question == "ping":
                assert not await engine.state.until(lambda: not engine.is_up, 0.1)
                break
            await until(lambda: not engine.can_run)
            began = engine.state.value.since
            answer.set()
            await until(lambda began=began: engine.state.value.since > began and engine.last)
        running.cancel()
