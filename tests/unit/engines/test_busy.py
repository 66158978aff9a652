"""One container that blocks the engine's calls holds up no other, in simulated time."""

import asyncio
import json
from collections import Counter
from pathlib import Path

import pytest

from agent.engines.busy import MAX_CONCURRENT, ContainerBusyError, skipping_busy
from agent.engines.docker import Docker
from agent.engines.restarts import restart_failed
from swarm.docker.client import EngineError

pytestmark = pytest.mark.usefixtures("virtual_clock")


class Api:
    """Answers like a dockerd with two stopped containers. Calls about the first one hang."""

    def __init__(self, path, **_):
        self.path = path
        self.is_released = asyncio.Event()
        self.hangs_entirely = False
        self.asked, self.done = Counter(), []

    async def close(self):
        pass

    async def call(self, method, path, body=None, *, query=None, **_):
        container = body["Container"] if body else path.split("/")[2]
        self.asked[container] += 1
        if container == "stuck" or self.hangs_entirely:
            await self.is_released.wait()
        ids = ["stuck", "other"]
        if method == "POST":
            return self.done.append((path.rpartition("/")[2], container))
        if path == "/containers/json":
            ids = json.loads(query["filters"]).get("id", ids)
            return [
                {"Id": it, "Names": ["/app/link", f"/{it}"], "State": "exited", "Labels": {}}
                for it in ids
            ]
        if path == "/networks/blue":
            return {"Containers": {it: {"EndpointID": it} for it in ids}}
        if container not in ids:
            raise EngineError(404, "not found")
        return {
            "Id": container,
            "State": {"Status": "exited", "Error": "overswarm: no manager"},
            "HostConfig": {"RestartPolicy": {"Name": "always"}},
        }


@pytest.fixture
async def docker():
    docker = Docker(Path("/nowhere"), Api)
    yield docker
    await docker.close()


async def test_a_busy_container_is_named_and_left_alone_until_the_engine_answers(docker):
    for _ in range(5):
        with pytest.raises(ContainerBusyError, match="container stuck, probably"):
            await docker.find_container("stuck")
        await asyncio.sleep(600)
    assert docker.api.asked["stuck"] == 2, "the first call, and one probe"
    (problem,) = docker.busy.problems()
    assert "container stuck, probably because of a blocked log driver" in problem.text
    docker.api.is_released.set()
    await asyncio.sleep(1)
    assert not docker.busy.problems()
    assert await docker.find_container("stuck")


async def test_a_long_call_alone_does_not_make_a_container_busy(docker):
    assert await docker.busy.unless_busy("other", lambda: asyncio.sleep(600, "done")) == "done"


async def test_no_container_is_blamed_for_an_engine_that_hangs_entirely(docker):
    docker.api.hangs_entirely = True
    with docker.busy.watching("other"):
        await asyncio.sleep(600)
    assert not docker.busy.problems()


async def test_the_other_containers_are_restarted_and_disconnected(docker):
    assert not await restart_failed(docker, ())
    await docker.disconnect_all("blue")
    assert docker.api.done == [("start", "other"), ("disconnect", "other")]


async def test_a_pass_over_containers_is_limited_and_hides_no_error():
    begun = []

    async def work(number):
        begun.append(number)
        await asyncio.sleep(2)
        raise EngineError(500, "refused")

    running = asyncio.create_task(skipping_busy(work, range(100)))
    await asyncio.sleep(1)
    assert len(begun) == MAX_CONCURRENT
    with pytest.raises(EngineError):
        await running
    assert len(begun) == 100
