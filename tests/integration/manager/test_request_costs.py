"""The cost of a single-object request in the Docker API and manager is independent of scale."""

from __future__ import annotations

import asyncio
import cProfile
from collections.abc import AsyncIterator
from dataclasses import replace
from functools import partial
from typing import Any

import aiohttp
import pytest
from support.store.common_requests import Requests

from manager.cluster.homes import set_homes
from manager.cluster.networks import create_network
from manager.cluster.policy import set_policy
from manager.cluster.services import create_service
from manager.cluster.task_lookup import running_task
from manager.scheduler.scheduler import Scheduler
from manager.store import Change, ObjectTable, StoreAction
from swarm import model
from swarm.api.docker.swarmkit import control_pb2, specs_pb2
from swarm.api.overswarm.v1 import local_pb2, networks_pb2, networks_pb2_grpc
from swarm.contract import AGENT_VERSION_LABEL, DOCKER_SOCKET, STICKY_LABEL
from swarm.errors import PreconditionError
from swarm.features import FEATURES_LABEL, SUPPORTED
from swarm.identity.ids import new_id
from swarm.net.sockets import listen_unix
from swarm.release import version
from swarm.settings.policy import ALLOW, MODE, STACK_LABEL
from swarmctl.engineapi.server import ApiServer
from swarmctl.engineapi.upstream.daemon import Daemon
from swarmctl.warnings.policy import Specs

pytestmark = pytest.mark.long

ROUNDS = 5
"""The cheapest counts, because timers run meanwhile."""


@pytest.fixture
def log_settings() -> dict[str, str]:
    """One kind of log is enough."""
    return {}


@pytest.fixture
async def http(swarm: Any, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Any]:
    """A Docker API client that relies on the manager's socket alone, without a daemon."""

    async def info(_: Daemon, **__: float) -> local_pb2.InfoResponse:
        return local_pb2.InfoResponse(node_id="m1", manager=True)

    monkeypatch.setattr(Daemon, "info", info)
    socket = swarm.daemon_socket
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
        index = (await ask("GET", "/services/web"))["Version"]["Index"]
        await ask("POST", f"/services/web/update?version={index}", spec, "/services/web/update")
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


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """How many objects each read of a table has returned, whoever asked."""
    found = []

    def count(read: Any) -> Any:
        def counted(table: ObjectTable[Any], *arguments: Any) -> Any:
            objects = read(table, *arguments)
            found.append(len(objects))
            return objects

        return counted

    for name in ("all", "_in_order"):
        monkeypatch.setattr(ObjectTable, name, count(getattr(ObjectTable, name)))
    return found


async def test_no_request_reads_a_whole_table(swarm: Any, http: Any, reads: list[Any]) -> None:
    """Nor does a node's watch. The best round counts, because timers run meanwhile."""
    others = 20
    largest: dict[str, int] = {}

    async def measure(name: str, request: Any) -> Any:
        answer = await request
        count = max(reads, default=0)
        largest[name] = min(largest.get(name, count), count)
        reads.clear()
        return answer

    def describe(tx: Any) -> None:
        (node,) = tx.nodes
        engine = model.EngineDescription(
            labels={AGENT_VERSION_LABEL: version(), FEATURES_LABEL: SUPPORTED}
        )
        tx.update(replace(node, description=model.NodeDescription(hostname="m1", engine=engine)))

    await swarm.manager.store.transact(describe)
    await swarm.use_scheduler()
    requests = Requests(http, swarm.local, measure)
    for number in range(others):
        await requests.deploy(f"app{number}", replicas=1)
    await swarm.until(lambda: len(swarm.view.tasks) == 2 * others)
    node = networks_pb2_grpc.AttachableNetworksStub((await swarm.worker()).connect())
    watch = node.WatchNetworks(networks_pb2.WatchNetworksRequest())
    await watch.read()
    for _ in range(3):
        await requests.send_all()
    watch.cancel()
    assert {name: count for name, count in largest.items() if count >= others} == {}


async def test_the_scheduler_plans_only_the_services_that_a_change_concerns(swarm: Any) -> None:
    store, task = swarm.manager.store, model.TaskSpec(container=b"")

    def add(tx: Any) -> None:
        add_application(tx, "other")
        spec = model.NetworkSpec(annotations=model.Annotations(name="blue"))
        create_network(tx, spec, network_id="blue")
        attached = replace(task, networks=(model.NetworkAttachmentConfig(target="blue"),))
        for name, labels, own in (("web", {}, attached), ("db", {STICKY_LABEL: "true"}, task)):
            annotations = model.Annotations(name=name, labels=labels)
            mode = model.ReplicatedService()
            service = model.ServiceSpec(annotations=annotations, task=own, replicated=mode)
            tx.create(model.Service(id=name, spec=service))

    async def planned(table: Any, key: str, build: Any) -> set[str]:
        old = table.get(key)
        await store.transact(build)
        scheduler = Scheduler(store, swarm.clock)
        scheduler._note(
            [Change(kind=StoreAction.UPDATE, table=table.id, old=old, new=table.get(key))]
        )
        return set(scheduler._due)

    await store.transact(add)
    enforce = partial(set_policy, network_id="blue", mode="enforce", targets={})
    assert await planned(swarm.view.networks, "blue", enforce) == {"web"}
    move = partial(set_homes, service=swarm.view.services.get("db"), node_ids={1: ""})
    assert await planned(swarm.view.clusters, swarm.cluster.id, move) == {"db"}


async def test_nodes_and_tasks_are_found_directly(swarm: Any, http: Any, reads: list[Any]) -> None:
    def add(tx: Any) -> None:
        add_application(tx, "app")
        for number in range(10):
            description = model.NodeDescription(hostname=f"w{number}")
            tx.create(model.Node(id=new_id(), description=description))

    await swarm.manager.store.transact(add)
    task = swarm.view.tasks.all()[0]
    counts = []
    for _ in range(ROUNDS):
        reads.clear()
        async with http.get("/nodes/w3") as response:
            assert (await response.json())["Description"]["Hostname"] == "w3"
        with pytest.raises(PreconditionError, match=f"task {task.id} is not running"):
            running_task(swarm.view, task.id[:12])
        counts.append(max(reads))
    assert min(counts) == 1


async def test_warnings_are_those_of_the_whole_cluster(swarm: Any, http: Any) -> None:
    """The API reads only a part of it."""

    async def create(name: str, network: str, labels: Any, own: Any = None) -> list[str]:
        container = {"Image": "app", "Labels": own}
        task = {"ContainerSpec": container, "Networks": [{"Target": network}]}
        spec = {"Name": name, "Labels": labels, "TaskTemplate": task}
        async with http.post("/services/create", json=spec) as response:
            assert response.ok, await response.text()
            return (await response.json()).get("Warnings", [])

    for name in ("near", "far"):
        network = {"Name": name, "Driver": "overlay", "Labels": {MODE: "open"}}
        async with http.post("/networks/create", json=network) as response:
            assert response.ok, await response.text()
    networks = (await swarm.control.ListNetworks(control_pb2.ListNetworksRequest())).networks
    await create("shop_api", "near", {STACK_LABEL: "shop", "tier": "front"})
    await create("proxy", "near", {}, {"role": "edge"})
    await create("blog_web", "far", {STACK_LABEL: "blog"}, {"tier": "back"})
    advice = {
        "api, proxy, stack, stack:shop, any": "",
        "label:tier=front, label:role=edge": "",
        "proxi": "did you mean 'proxy'?",
        "blog_web": "attach blog_web to near",
        "stack:blog": "attach blog_web to near",
        "label:tier=back": "attach blog_web to near",
        "label:tier=none": "check its spelling",
        "container:api": "write 'api' to select the service",
    }
    for number, (clients, text) in enumerate(advice.items()):
        name, labels = f"shop_db{number}", {STACK_LABEL: "shop", ALLOW: f"80 from {clients}"}
        warnings = await create(name, "near", labels)
        services = (await swarm.control.ListServices(control_pb2.ListServicesRequest())).services
        whole = Specs((it.spec for it in services), {it.id: it.spec for it in networks})
        assert warnings == list(map(str, whole.rules_of_service(name)))
        assert [text in each for each in warnings if "matches" in each] == [True] * bool(text)
