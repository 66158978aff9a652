"""A request about one object does no more work in a large cluster, in the Docker API and the manager together."""

from __future__ import annotations

import asyncio
import cProfile
from collections.abc import AsyncIterator
from functools import partial
from typing import Any

import aiohttp
import pytest

from manager.cluster.networks import create_network
from manager.cluster.services import create_service
from swarm import model
from swarm.api.docker.swarmkit import specs_pb2
from swarm.api.overswarm.v1 import local_pb2
from swarm.contract import DOCKER_SOCKET, MANAGER_SOCKET
from swarm.identity.ids import new_id
from swarm.net.sockets import listen_unix
from swarmctl.engineapi.daemon import Daemon
from swarmctl.engineapi.server import ApiServer

pytestmark = pytest.mark.long

ROUNDS = 5
"""The cheapest counts, because timers run meanwhile."""


@pytest.fixture
def log_settings() -> dict[str, str]:
    """One kind of log is enough."""
    return {}


@pytest.fixture
async def http(swarm: Any, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Any]:
    """A client of Docker's API beside the manager's socket. There is no daemon, so nobody else says that this is a manager."""

    async def info(_: Daemon) -> local_pb2.InfoResponse:
        return local_pb2.InfoResponse(node_id="m1", manager=True)

    monkeypatch.setattr(Daemon, "info", info)
    socket = swarm.run_dir / MANAGER_SOCKET
    path = socket.with_name(DOCKER_SOCKET)
    running = asyncio.create_task(ApiServer(listen_unix(path), socket, []).run())
    async with aiohttp.ClientSession("http://a", connector=aiohttp.UnixConnector(str(path))) as it:
        yield it
    running.cancel()
    await asyncio.wait({running})


def add_application(tx: Any, name: str) -> None:
    """Store a network, two secrets, and two services with five tasks each."""
    annotations = model.Annotations(name=name)
    create_network(tx, model.NetworkSpec(annotations=annotations), network_id=new_id())
    for part in (model.Annotations(name=f"{name}-{each}") for each in "ab"):
        secret = model.Secret(id=new_id(), spec=model.SecretSpec(annotations=part, data=b"x"))
        tx.create(secret)
        file = {"secret_id": secret.id, "secret_name": part.name, "file": {"name": "key"}}
        container = specs_pb2.ContainerSpec(image="app", secrets=[file]).SerializeToString()
        task, service_id = model.TaskSpec(container=container), new_id()
        spec = model.ServiceSpec(annotations=part, task=task, replicated=model.ReplicatedService())
        create_service(tx, spec, service_id=service_id)
        for slot in range(5):
            tx.create(model.Task(id=new_id(), service_id=service_id, slot=slot + 1, spec=task))


async def count_calls(http: Any) -> dict[str, int]:
    """Return the function calls that each request takes."""
    counts: dict[str, int] = {}

    async def ask(method: str, path: str, body: Any = None, name: str = "") -> Any:
        with cProfile.Profile() as profile:
            async with http.request(method, path, json=body) as response:
                assert response.ok, await response.text()
                found = await response.json(content_type=None)
        key, calls = f"{method} {name or path}", sum(it.callcount for it in profile.getstats())
        counts[key] = min(counts.get(key, calls), calls)
        return found

    spec = {
        "Name": "web",
        "EndpointSpec": {"Ports": [{"TargetPort": 80}]},
        "TaskTemplate": {"ContainerSpec": {"Image": "app"}, "Networks": [{"Target": "app0"}]},
    }
    for _ in range(ROUNDS):
        await ask("POST", "/networks/create", {"Name": "new", "Driver": "overlay"})
        await ask("DELETE", "/networks/new")
        await ask("POST", "/secrets/create", {"Name": "new", "Data": "eA=="})
        await ask("GET", "/secrets/new")
        await ask("DELETE", "/secrets/new")
        await ask("POST", "/services/create", spec)
        version = (await ask("GET", "/services/web"))["Version"]["Index"]
        await ask("POST", f"/services/web/update?version={version}", spec, "/services/web/update")
        await ask("DELETE", "/services/web")
        task, *_ = await ask("GET", '/tasks?filters={"service":["app0-a"]}')
        await ask("GET", f"/tasks/{task['ID']}", name="/tasks/ID")
    return counts


async def test_requests_about_one_object(swarm: Any, http: Any) -> None:
    async def grow(numbers: range) -> None:
        for number in numbers:
            await swarm.manager.store.transact(partial(add_application, name=f"app{number}"))

    await grow(range(2))
    small = await count_calls(http)
    await grow(range(2, 200))
    large = await count_calls(http)
    assert {
        key: (small[key], calls) for key, calls in large.items() if calls > 1.5 * small[key]
    } == {}
