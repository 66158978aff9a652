"""Containers and volumes of an engine whose API version is not the client's."""

from __future__ import annotations

import asyncio
import json
import re
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import web
from yarl import URL

from swarm.contract import USER_AGENT
from swarmctl.engineapi.handlers.containers import _rename_networks
from swarmctl.engineapi.server import ApiServer

OURS, THEIRS = "id-in-the-swarm", "id-in-the-engine"
VOLUMES = [
    {"Name": "database", "Driver": "local"},
    {"Name": "a" * 64, "Driver": "local", "UsageData": {"Size": 5}},
    {"Name": "b" * 64, "Driver": "local", "Labels": {"keep": "1"}, "UsageData": {"Size": 7}},
    {"Name": "c" * 64, "Driver": "local", "Options": {"type": "nfs"}},
    {"Name": "d" * 64, "Driver": "plugin"},
]
DOCKER_20 = {"ApiVersion": "1.41", "MinAPIVersion": "1.12"}
DOCKER_29 = {"ApiVersion": "1.52", "MinAPIVersion": "1.44"}
PODMAN = {"ApiVersion": "1.44", "Components": [{"Name": "Podman Engine"}]}


class OldEngine:
    """Remembers what it is asked to do, and refuses the network ``full``."""

    def __init__(self) -> None:
        self.asked: list[tuple[str, Any]] = []
        self.network_lists = 0
        self.targets: list[str] = []
        self.about: dict[str, Any] = DOCKER_20
        self.swarm_state = "inactive"

    async def answer(self, request: web.Request) -> web.Response:
        path = re.sub(r"^/v[\d.]+", "", request.path)
        self.targets.append(request.raw_path)
        if request.method != "GET":
            self.asked.append(
                (
                    f"{request.method} {path}",
                    await request.json() if request.can_read_body else None,
                )
            )
        match path:
            case "/_ping":
                headers = {"Swarm": self.swarm_state} if self.about is DOCKER_29 else {}
                return web.Response(text="OK", headers=headers)
            case "/info":
                return web.json_response({"Swarm": {"LocalNodeState": self.swarm_state}})
            case "/version":
                return web.json_response(self.about)
            case "/containers/create":
                return web.json_response({"Id": "c1"}, status=201)
            case "/networks/full/connect":
                return web.json_response({"message": "no address is left"}, status=403)
            case "/networks":
                self.network_lists += 1
                ours = {"Id": THEIRS, "Driver": "overswarm", "IPAM": {"Options": {"network": OURS}}}
                other = {"Id": "other", "Name": "own", "Driver": "bridge"}
                return web.json_response([{**ours, "Name": "blue"}, other])
            case "/volumes" | "/system/df":
                return web.json_response({"Volumes": VOLUMES})
            case "/events":
                actor = {"ID": THEIRS, "Attributes": {"name": "blue", "type": "overswarm"}}
                event = {"Type": "network", "Action": "connect", "Actor": actor}
                return web.Response(text=json.dumps(event, separators=(",", ":")) + "\n")
            case "/containers/json":
                networks = {"blue": {"NetworkID": THEIRS}, "own": {"NetworkID": "other"}}
                plain = {"Id": "plain", "Labels": None, "NetworkSettings": {"Networks": networks}}
                task = {"Id": "task", "Labels": {"com.docker.swarm.task.id": "t1"}}
                return web.json_response([task, task, plain][-int(request.query.get("limit", 3)) :])
        return web.json_response({})


@pytest.fixture
def engine() -> OldEngine:
    return OldEngine()


@pytest.fixture
async def client(engine: OldEngine, tmp_path: Path) -> AsyncIterator[aiohttp.ClientSession]:
    application = web.Application()
    application.router.add_route("*", "/{path:.*}", engine.answer)
    runner = web.AppRunner(application, shutdown_timeout=0.1)
    await runner.setup()
    await web.UnixSite(runner, str(tmp_path / "engine.sock")).start()
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(str(tmp_path / "docker.sock"))
    server = ApiServer(listener, tmp_path / "none.sock", [tmp_path / "engine.sock"])
    running = asyncio.create_task(server.run())
    connector = aiohttp.UnixConnector(str(tmp_path / "docker.sock"))
    async with (
        asyncio.timeout(20),
        aiohttp.ClientSession("http://x", connector=connector) as session,
    ):
        yield session
    running.cancel()
    await asyncio.wait({running})
    await runner.cleanup()


def request(*networks: str) -> dict[str, Any]:
    endpoints = {name: {"Aliases": [f"in-{name}"]} for name in networks}
    endpoints[networks[0]]["MacAddress"] = "02:42:00:00:00:01"  # type: ignore[assignment]
    return {
        "Image": "nginx",
        "HostConfig": {"NetworkMode": networks[0]},
        "NetworkingConfig": {"EndpointsConfig": endpoints},
    }


@pytest.mark.parametrize("about", [DOCKER_20, DOCKER_29])
@pytest.mark.parametrize(
    ("state", "user_agent", "is_forwarded"),
    [
        ("active", "Go", True),
        ("locked", "Go", True),
        ("inactive", "Go", False),
        ("active", USER_AGENT, False),
    ],
)
async def test_the_swarm_of_the_engine_is_not_hidden(
    engine, client, about, state, user_agent, is_forwarded
) -> None:
    engine.about, engine.swarm_state = about, state
    await client.post("/swarm/leave", headers={"User-Agent": user_agent})
    assert engine.asked == [("POST /swarm/leave", None)] * is_forwarded


async def test_a_label_that_only_services_obey_is_refused(engine, client) -> None:
    labels = {"overswarm.vip": "10.0.0.1", "overswarm.allow": "80 from web", "role": "db"}
    answer = await client.post("/v1.41/containers/create", json={"Image": "x", "Labels": labels})
    message = (await answer.json())["message"]
    assert (answer.status, engine.asked) == (400, [])
    assert message.startswith("label 'overswarm.vip' would have no effect")
    assert "is a label of a service: use 'docker service create'" in message


async def test_an_allowlist_on_a_container_is_refused(engine: OldEngine, client) -> None:
    body = {"Image": "x", "Labels": {"overswarm.clients": "10.0.0.1"}}
    answer = await client.post("/v1.41/containers/create", json=body)
    assert (answer.status, engine.asked) == (400, [])
    assert "use 'docker service create'" in (await answer.json())["message"]


async def test_a_container_on_several_networks(
    engine: OldEngine, client: aiohttp.ClientSession
) -> None:
    answer = await client.post("/v1.51/containers/create", json=request("blue", "green"))
    assert (answer.status, await answer.json()) == (201, {"Id": "c1"})
    (_, created), connected = engine.asked
    assert list(created["NetworkingConfig"]["EndpointsConfig"]) == ["blue"]
    assert created["MacAddress"] == "02:42:00:00:00:01"
    endpoint = {"Aliases": ["in-green"]}
    assert connected == (
        "POST /networks/green/connect",
        {"Container": "c1", "EndpointConfig": endpoint},
    )


async def test_a_container_that_cannot_be_connected_is_removed(
    engine: OldEngine, client: aiohttp.ClientSession
) -> None:
    answer = await client.post("/v1.51/containers/create", json=request("blue", "full"))
    assert (answer.status, await answer.json()) == (403, {"message": "no address is left"})
    assert engine.asked[-1] == ("DELETE /containers/c1", None)


async def test_networks_have_the_ids_of_the_swarm(
    engine: OldEngine, client: aiohttp.ClientSession
) -> None:
    for _ in range(2):
        answer = await client.get("/v1.51/containers/json")
        container = json.loads(await answer.text())[-1]
        networks = container["NetworkSettings"]["Networks"]
        ids = {name: each["NetworkID"] for name, each in networks.items()}
        assert ids == {"blue": OURS, "own": "other"}
    assert engine.network_lists == 1


@pytest.mark.parametrize(
    ("values", "limit", "ids"),
    [
        (["true"], "0", ["task", "task"]),
        (["1"], "1", ["task"]),
        (["false"], "0", ["plain"]),
        (["true", "false"], "0", None),
        (["maybe"], "0", None),
    ],
)
async def test_the_filter_for_tasks_goes_by_their_label(engine, client, values, limit, ids) -> None:
    query = {"filters": json.dumps({"is-task": values}), "limit": limit}
    async with client.get("/v1.51/containers/json", params=query) as answer:
        assert answer.status == (200 if ids else 400)
        assert not ids or [each["Id"] for each in await answer.json()] == ids
    assert not any("is-task" in target for target in engine.targets)


@pytest.mark.parametrize(
    "target",
    [
        "/containers/json?filters=%7B%22label%22%3A+%5B%22a%3Db%26c%22%5D%7D",
        "/containers/c1%20x%3Fall%3D1/json",
        "/containers/json?all=1%20HTTP/1.1%0D%0A%0D%0ADELETE%20/containers/c1",
    ],
)
async def test_the_engine_gets_what_the_client_has_sent(
    engine: OldEngine, client: aiohttp.ClientSession, target: str
) -> None:
    """Decoded, it could be another request than the one that was allowed."""
    async with client.get(URL(f"http://x/v1.41{target}", encoded=True)) as answer:
        assert answer.status == 200
    (found,) = (each for each in engine.targets if "/containers/" in each)
    assert URL(found, encoded=True) == URL(f"/v1.41{target}", encoded=True)
    assert engine.asked == []


def test_ids_of_networks_become_names() -> None:
    body = request("1dd3", "green")
    _rename_networks(body, {"1dd3": "blue"})
    assert body["HostConfig"]["NetworkMode"] == "blue"
    assert list(body["NetworkingConfig"]["EndpointsConfig"]) == ["blue", "green"]


@pytest.mark.parametrize("about", [DOCKER_20, PODMAN])
@pytest.mark.parametrize(
    ("filters", "letters", "size"),
    [
        ({}, "ab", 12),
        ({"all": {"false": True}}, "ab", 12),
        ({"label": ["keep=1"]}, "b", 7),
        ({"label!": ["keep"]}, "a", 5),
    ],
)
async def test_a_prune_keeps_named_volumes(engine, client, about, filters, letters, size) -> None:
    engine.about = about
    answer = await client.post("/v1.51/volumes/prune", params={"filters": json.dumps(filters)})
    names = [letter * 64 for letter in letters]
    assert await answer.json() == {"VolumesDeleted": names, "SpaceReclaimed": size}
    assert {line for line, _ in engine.asked} == {f"DELETE /volumes/{name}" for name in names}


async def test_the_filters_of_a_prune_can_be_a_form(client) -> None:
    answer = await client.post("/volumes/prune", data={"filters": '{"label": ["keep"]}'})
    assert (await answer.json())["VolumesDeleted"] == ["b" * 64]


@pytest.mark.parametrize(
    ("about", "version", "given", "passed"),
    [
        (DOCKER_20, "1.51", {"all": ["1"], "label": ["a"]}, {"label": {"a": True}}),
        (DOCKER_20, "1.41", {}, {}),
        (DOCKER_29, "1.41", {}, {"all": {"true": True}}),
        (DOCKER_29, "1.51", {}, {"all": {"false": True}}),
    ],
)
async def test_an_engine_prunes_if_it_can(engine, client, about, version, given, passed) -> None:
    engine.about = about
    await client.post(f"/v{version}/volumes/prune", params={"filters": json.dumps(given)})
    (target,) = (URL(each, encoded=True) for each in engine.targets if "/volumes" in each)
    assert (target.name, json.loads(target.query["filters"])) == ("prune", passed)


@pytest.mark.parametrize(
    ("target", "body", "status"),
    [
        ('/volumes/prune?filters={"all":["maybe"]}', None, 400),
        ('/volumes/prune?filters={"until":["1h"]}', None, 400),
        ("/volumes/create", {"Name": "a", "ClusterVolumeSpec": {}}, 501),
        ("/containers/c1/stop?signal=SIGINT", None, 400),
        (
            "/containers/create",
            {"HostConfig": {"Mounts": [{"VolumeOptions": {"Subpath": "a"}}]}},
            400,
        ),
        ("/networks/create", {"Name": "a", "EnableIPv4": False}, 400),
    ],
)
async def test_a_refused_request_changes_nothing(engine, client, target, body, status) -> None:
    async with client.post(f"/v1.51{target}", json=body) as answer:
        assert (answer.status, engine.asked) == (status, [])


async def test_a_setting_without_effect_gets_a_warning(client) -> None:
    answer = await client.post(
        "/containers/create", json={"HostConfig": {"Annotations": {"a": ""}}}
    )
    assert (await answer.json())["Warnings"] == [
        "Annotations requires API version 1.43, but this host's engine has 1.41; it has no effect"
    ]


async def test_a_relayed_request_is_translated(engine, client) -> None:
    await (await client.post("/v1.51/build/prune?reserved-space=9")).read()
    assert "/v1.41/build/prune?keep-storage=9&reserved-space=9" in engine.targets


@pytest.mark.parametrize(
    ("engine_has", "offered"), [("1.41", "1.52"), ("1.54", "1.54"), ("1.70", "1.55")]
)
async def test_a_newer_engine_raises_the_version(engine, client, engine_has, offered) -> None:
    engine.about = {"ApiVersion": engine_has}
    async with client.get("/_ping") as answer:
        assert answer.headers["Api-Version"] == offered
    for path in ("/images/json", "/containers/json"):
        async with client.get(f"/v{offered}{path}") as answer:
            assert (answer.status, f"/v{min(offered, engine_has)}{path}" in engine.targets) == (
                200,
                True,
            )
        async with client.get(f"/v1.56{path}") as answer:
            assert (await answer.json())["message"].endswith(f"supported API version is {offered}")


async def test_disk_usage_has_totals(client) -> None:
    usage = (await (await client.get("/v1.52/system/df?verbose=1")).json())["VolumeUsage"]
    assert usage == {
        "TotalCount": 5,
        "ActiveCount": 0,
        "TotalSize": 12,
        "Reclaimable": 12,
        "Items": VOLUMES,
    }
    assert await (await client.get("/v1.51/system/df")).json() == {"Volumes": VOLUMES}


async def test_events_are_in_the_clients_version_and_have_the_ids_of_the_swarm(
    engine, client
) -> None:
    engine.about = DOCKER_29
    async with client.get("/v1.45/events?since=1&until=2") as answer:
        actor = json.loads(await answer.content.readline())["Actor"]
    assert actor == {"ID": OURS, "Attributes": {"name": "blue", "type": "overlay"}}
    assert "/v1.45/events?since=1.000000000&until=2&filters=%7B%7D" in engine.targets


@pytest.mark.parametrize(
    ("accept", "chosen", "start"),
    [
        ("*/*", "json", b"{"),
        ("application/x-ndjson", "x-ndjson", b"{"),
        ("text/html, application/json-seq", "json-seq", b"\x1e{"),
        ("application/json-seq, application/jsonl", "jsonl", b"{"),
        ("application/jsonl; q=0.5, application/json-seq;q=0.9", "json-seq", b"\x1e{"),
        ("application/json-seq;q=0, application/jsonl;q=high", "json", b"{"),
    ],
)
async def test_events_have_the_format_that_the_client_accepts(client, accept, chosen, start):
    async with client.get("/events?since=1&until=2", headers={"Accept": accept}) as answer:
        assert answer.content_type == f"application/{chosen}"
        assert (await answer.content.readline()).startswith(start)
