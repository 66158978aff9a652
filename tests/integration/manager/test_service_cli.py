"""Compares ``swarm service`` and swarm settings with Docker's output, using a real manager."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shlex
import sys
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import Any

import aiohttp
import pytest

from swarm.api.docker.swarmkit import dispatcher_pb2, dispatcher_pb2_grpc, types_pb2
from swarm.contract import DOCKER_SOCKET, MANAGER_SOCKET, SCHEDULER_LABEL, SWARM_HOST
from swarm.errors import NotFoundError, SwarmError
from swarm.reports.rollout import WaitCause
from swarm.scheduler import TaskPlacement, connect_local
from swarmctl.cli.admin import node_drain
from swarmctl.cli.api import Api, path
from swarmctl.cli.main import invoke
from swarmctl.cli.services.rollouts import read_rollout

Cli = Callable[..., Awaitable[str]]


@pytest.fixture
async def swarm(stopped_swarm: Any) -> Any:
    """Its nodes stay ready without heartbeats, however long the commands take to start."""
    stopped_swarm.settings["heartbeat_ns"] = 120 * 10**9
    await stopped_swarm.start()
    return stopped_swarm


@pytest.fixture
def attempt(swarm: Any, api: None) -> Callable[..., Awaitable[tuple[int, str, str]]]:
    """Run a command; return its exit code and output."""

    async def run(*words: str) -> tuple[int, str, str]:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "swarmctl.cli.main", *words),
            env={**os.environ, SWARM_HOST: f"unix://{swarm.run_dir / MANAGER_SOCKET}"},
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
        out, err = await process.communicate()
        return process.returncode or 0, out.decode(), err.decode()

    return run


@pytest.fixture
def cli(attempt: Callable[..., Awaitable[tuple[int, str, str]]]) -> Cli:
    """Run ``swarm service ...`` successfully; return its output."""

    async def run(*words: str) -> str:
        status, out, err = await attempt("service", *words)
        assert status == 0, err
        return out

    return run


async def test_create_show_change_and_remove(swarm: Any, cli: Cli) -> None:
    made = await cli(
        *("create", "--name", "web", "--replicas", "3", "-p", "8080:80", "-p", "53/udp"),
        *("-p", "target=22,published=2222,mode=host", "-e", "A=1", "-l", "team=blue"),
        *("--workdir", "/srv", "--hostname", "box", "--", "sleep", "60"),
    )
    service_id = made.strip()
    assert (await cli("ls")).splitlines() == [
        f"{'ID':<15}{'NAME':<7}{'MODE':<13}{'REPLICAS':<11}{'IMAGE':<8}PORTS",
        (
            f"{service_id[:12]:<15}{'web':<7}{'replicated':<13}{'0/3':<11}{'sleep':<8}"
            "*:8080->80/tcp, *:30000->53/udp"
        ),
    ]
    assert (await cli("ls", "-q", "--filter", "label=team=blue")).strip() == service_id[:12]
    assert (await cli("ls", "-q", "--filter", "mode=global")) == ""
    (shown,) = json.loads(await cli("inspect", "web"))
    assert shown["ID"] == service_id
    spec = shown["Spec"]
    assert (spec["Name"], spec["Labels"]) == ("web", {"team": "blue"})
    assert spec["Mode"] == {"Replicated": {"Replicas": 3}}
    assert spec["TaskTemplate"]["ContainerSpec"] == {
        "Image": "sleep",
        "Args": ["60"],
        "Hostname": "box",
        "Env": ["A=1"],
        "Dir": "/srv",
        "Isolation": "default",
    }
    assert spec["EndpointSpec"]["Mode"] == "vip"
    assert spec["EndpointSpec"]["Ports"][1] == {
        "Protocol": "udp",
        "TargetPort": 53,
        "PublishMode": "ingress",
    }
    assert [each["PublishedPort"] for each in shown["Endpoint"]["Ports"]] == [8080, 30000, 2222]
    (address,) = shown["Endpoint"]["VirtualIPs"]
    assert address["Addr"].startswith("10.0.0.")
    assert "Published on hosts: *:2222->22/tcp" in await cli("inspect", "--pretty", "web")

    assert await cli("scale", "web=5") == "web scaled to 5\n"
    changes = ("--publish-rm", "80", "--publish-add", "81", "--env-add", "A=2", "--env-rm", "B")
    assert await cli("update", *changes, "--args", "sleep '1 2'", "web") == "web\n"
    (shown,) = json.loads(await cli("inspect", "web"))
    assert [each["PublishedPort"] for each in shown["Endpoint"]["Ports"]] == [30000, 2222, 30000]
    process = shown["Spec"]["TaskTemplate"]["ContainerSpec"]
    assert (process["Args"], process["Env"]) == (["1 2"], ["A=2"])
    assert shown["Spec"]["Mode"] == {"Replicated": {"Replicas": 5}}
    assert shown["Endpoint"]["SourceAddress"] == {"Client": "kept"}
    assert await cli("rollback", "--detach", "web") == "web\n"
    (shown,) = json.loads(await cli("inspect", "web"))
    assert shown["Spec"]["TaskTemplate"]["ContainerSpec"]["Args"] == ["60"]
    assert await cli("rm", "web") == "web\n"
    assert len((await cli("ls")).splitlines()) == 1


@pytest.mark.long
async def test_tasks_are_listed_with_their_history(swarm: Any, cli: Cli) -> None:
    engine = await swarm.worker("w7")
    session = await engine.register()
    service_id = (
        await cli(
            "create",
            "--name",
            "web",
            "--image",
            "nginx:1",
            "-p",
            "target=80,published=80,mode=host",
        )
    ).strip()
    stub = dispatcher_pb2_grpc.DispatcherStub(engine.conn)
    async with connect_local(swarm.run_dir / "manager" / "control.sock") as client:
        for state, err in (
            (types_pb2.TASK_STATE_FAILED, "x" * 40),
            (types_pb2.TASK_STATE_RUNNING, ""),
        ):
            answer = await client.create_tasks(
                [TaskPlacement(node_id=engine.node_id, service_id=service_id, slot=1)]
            )
            request = dispatcher_pb2.UpdateTaskStatusRequest(session_id=session.id)
            update = request.updates.add(task_id=answer.placed[0].task_id)
            update.status.state, update.status.err = state, err
            update.status.timestamp.GetCurrentTime()
            update.status.port_status.ports.add(
                target_port=80, published_port=80, publish_mode=types_pb2.PUBLISH_MODE_HOST
            )
            await stub.UpdateTaskStatus(request)
    heading, now, past = (await cli("ps", "web")).splitlines()
    assert heading.split("  ")[0] == "ID"
    for word in ("web.1", "nginx:1", "w7", "Running", "ago", "*:80->80/tcp"):
        assert word in now
    for word in (" \\_ web.1", "Failed", f'"{"x" * 29}…"'):
        assert word in past
    assert "x" * 40 in await cli("ps", "--no-trunc", "web")
    assert "1/1" in await cli("ls")
    await session.close()


@pytest.mark.parametrize(
    ("words", "status", "text"),
    [
        (("create", "--name", "x"), 1, "COMMAND or --image is required"),
        (("create", "--mode", "global", "--replicas", "2", "--", "true"), 1, "replicated-job mode"),
        (("create", "-p", "10.1.2.3/16:80:80", "--", "true"), 125, "has host bits set"),
        (("create", "--endpoint-mode", "dnsrr", "-p", "80", "--", "true"), 1, "dnsrr"),
        (("create", "--constraint", "nonsense", "--", "true"), 125, "key==value"),
        (("create", "-e", "=1", "--", "true"), 125, "KEY=VALUE"),
        (("create", "-l", "overswarm.weight=99", "--", "true"), 1, "a number from 1 to 16"),
        (("create", "-l", "overswarm.address=berlin", "--", "true"), 1, "would have no effect"),
        (("update", "--rollback", "--replicas", "5", "web"), 1, "cannot be combined"),
        (("inspect", "nothing"), 1, "service nothing not found"),
        (("rm", "nothing"), 1, "service nothing not found"),
        (("scale", "nothing"), 1, "SERVICE=REPLICAS"),
        (("update", "nothing"), 1, "service nothing not found"),
    ],
)
@pytest.mark.long
async def test_refusals_are_one_line(
    attempt: Callable[..., Awaitable[tuple[int, str, str]]],
    words: tuple[str, ...],
    status: int,
    text: str,
) -> None:
    returned, out, err = await attempt("service", *words)
    assert (returned, out) == (status, "")
    assert err.startswith("Error: ")
    assert text in err
    assert err.count("\n") == 1


IDLE = "service create --replicas 0"
UNPINNED = "--image a --no-resolve-image"
ACCEPTED = (
    (f"{IDLE} --constraint node.labels.city==München true", ""),
    (f"{IDLE} --constraint node.labels.example.org/a==b@c true", ""),
    (f"{IDLE} --reserve-memory 1m --reserve-cpu 0.0001 --limit-cpu 0.0001 true", ""),
    (f"{IDLE} --image a --hostname db_ --no-healthcheck --health-retries 0", "its registry"),
    (f"{IDLE} -l overswarm.publish=10.0.0.1 true", "publishes no port"),
    (f"service create --name web {UNPINNED} --replicas 0", ""),
    ("service update web", ""),
    ("service update --label-add overswarm.weight=2 web", ""),
    ("service update --image '' --env-add A=1 web", ""),
    ("service update --rollback web", ""),
    ("network create --opt com.docker.network.enable_ipv6=false n1", "--ipv6 decides"),
    ("network create --opt colour=red --opt encryption=false n2", "colour has no effect"),
    ("network create --opt encrypted=true --opt Encrypted=false n3", "encrypted decides"),
    ("network create --ipam-opt colour=red n4", "IPAM option colour"),
)
"""Unusual commands that are accepted, each with a part of its warning."""


@pytest.mark.long
async def test_unusual_commands_are_accepted(
    swarm: Any, api: None, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv(SWARM_HOST, f"unix://{swarm.run_dir / MANAGER_SOCKET}")
    for number, (line, warning) in enumerate(ACCEPTED):
        words = shlex.split(line.replace(IDLE, f"{IDLE} --name s{number}"))
        status = await asyncio.to_thread(invoke, words)
        printed = re.findall("^(?:Warning|Error): .*", capsys.readouterr().err, re.MULTILINE)
        assert (status, len(printed)) == (0, bool(warning)), (line, printed)
        assert warning in "".join(printed), line
    assert swarm.view.services.find("web").spec.replicated.replicas == 0
    assert await asyncio.to_thread(invoke, shlex.split(f"{IDLE} --name trap nginx:1")) == 0
    printed = capsys.readouterr().err
    assert "--image nginx:1" in printed
    assert "swarm service rm trap" in printed


@pytest.mark.long
async def test_an_update_without_labels_keeps_the_protective_ones(swarm: Any, cli: Cli) -> None:
    post = partial(asyncio.to_thread, Api(f"unix://{swarm.run_dir / MANAGER_SOCKET}").call, "POST")
    network = {"Name": "blue", "Driver": "overlay", "Labels": {"overswarm.policy": "audit"}}
    await post("/networks/create", network)

    def spec(published: int = 5433, target: int = 5432, network: str = "blue") -> dict[str, Any]:
        port = {"PublishedPort": published, "TargetPort": target, "PublishMode": "host"}
        task = {"ContainerSpec": {"Image": "a"}, "Networks": [{"Target": network}]}
        return {"Name": "db", "TaskTemplate": task, "EndpointSpec": {"Ports": [port]}}

    async def update(body: dict[str, Any]) -> tuple[dict[str, str], str]:
        version = swarm.view.services.find("db").meta.version.index
        answer = await post(path("services", "db", "update", version=version), body)
        labels = swarm.view.services.find("db").spec.annotations.labels
        return dict(labels), " ".join(answer["Warnings"] or ())

    general = {"overswarm.sticky": "true", "overswarm.allow": "none"}
    outbound = {"overswarm.outbound": "none"}
    of_port = {"overswarm.clients.5433": "192.0.2.0/28", "overswarm.publish.5433": "192.0.2.0/24"}
    moved = {key.replace("5433", "5434/tcp"): value for key, value in of_port.items()}
    waiting = {key.replace(".", ".kept.", 1) + ":5432/tcp": value for key, value in of_port.items()}
    original = spec() | {"Labels": general | outbound | of_port | {"team": "blue"}}
    await post("/services/create", original)
    for body, expected, warning in (
        (spec(), general | outbound | of_port, "db keeps overswarm.allow, overswarm.clients.5433"),
        (spec(5434), general | outbound | moved, "overswarm.clients.5434/tcp"),
        (spec(80, 80), general | outbound | waiting, "overswarm.kept.clients.5433:5432/tcp"),
        (spec() | {"Labels": {}}, {}, "is now open to all clients"),
        (spec() | {"labels": None}, {}, "is now open to all clients"),
    ):
        await update(original)
        labels, warnings = await update(body)
        assert labels == expected
        assert warning in warnings
    await update(original)
    await update(spec(80, 80))
    labels, warnings = await update(spec(5434))
    assert labels == general | outbound | moved
    assert "loses" not in warnings
    for body in (spec(network="host"), spec(80, 80, "host"), spec(0)):
        with pytest.raises(SwarmError, match=r"overswarm\.(clients|publish)"):
            await update(body)
    await update(spec() | {"Labels": outbound})
    assert "db loses overswarm.outbound" in (await update(spec(network="host")))[1]
    await update(spec() | {"Labels": outbound})
    await cli("update", "--label-rm", "overswarm.outbound", "db")
    assert not swarm.view.services.find("db").spec.annotations.labels


@pytest.mark.long
async def test_a_network_is_refused_only_where_docker_refuses_it(swarm: Any, api: None) -> None:
    post = partial(asyncio.to_thread, Api(f"unix://{swarm.run_dir / MANAGER_SOCKET}").call, "POST")
    network = {"Name": "blue", "Driver": "overlay"}
    with pytest.raises(SwarmError, match="IPv4 cannot be disabled"):
        await post("/networks/create", network | {"EnableIPv4": False})
    made = await post("/networks/create", network | {"ConfigFrom": {"Network": "other"}})
    assert made["Warning"].startswith("--config-from has no effect")
    assert swarm.view.networks.find("blue").spec.network is None


async def test_a_rollout_is_reported_through_the_docker_api(swarm: Any, api: None) -> None:
    await swarm.use_scheduler()
    client = Api(f"unix://{swarm.run_dir / MANAGER_SOCKET}")
    task = {"ContainerSpec": {"Image": "app"}, "Placement": {"Constraints": ["node.id==none"]}}
    spec = {"Name": "web", "TaskTemplate": task}
    service_id = (await asyncio.to_thread(client.call, "POST", "/services/create", spec))["ID"]
    async with asyncio.timeout(60):
        while not swarm.view.tasks.by_service(service_id):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    document = await asyncio.to_thread(client.get, path("services", "web", "rollout"))
    assert (document["phase"], document["ready"]) == ("ROLLOUT_PHASE_CONVERGING", "0")
    report = await asyncio.to_thread(read_rollout, client, service_id)
    assert (report.wanted, report.wait.cause) == (1, WaitCause.PLACEMENT)
    assert report.wait.text.startswith("no suitable node")
    await asyncio.to_thread(client.call, "DELETE", path("services", "web"))
    with pytest.raises(NotFoundError):
        await asyncio.to_thread(read_rollout, client, service_id)


async def test_an_update_drops_a_stored_architecture_constraint(swarm: Any, api: None) -> None:
    client = Api(f"unix://{swarm.run_dir / MANAGER_SOCKET}")
    constraints = ["engine.labels.overswarm.images==amd64", "node.id==none"]
    task = {"ContainerSpec": {"Image": "app"}, "Placement": {"Constraints": constraints}}
    spec = {"Name": "web", "TaskTemplate": task}
    await asyncio.to_thread(client.call, "POST", "/services/create", spec)
    before = await asyncio.to_thread(client.get, path("services", "web"))
    assert before["Spec"]["TaskTemplate"]["Placement"]["Constraints"] == constraints
    update = path("services", "web", "update", version=before["Version"]["Index"])
    await asyncio.to_thread(client.call, "POST", update, spec)
    after = await asyncio.to_thread(client.get, path("services", "web"))
    assert after["Spec"]["TaskTemplate"]["Placement"]["Constraints"] == ["node.id==none"]


@pytest.mark.long
async def test_a_command_keeps_its_settings_through_updates(swarm: Any, cli: Cli) -> None:
    mount = "type=bind,src=/srv,dst=/data,ro"
    await cli(
        "create",
        "--name",
        "tick",
        "--user",
        "7",
        "--read-only",
        "--mount",
        mount,
        "--limit-pids",
        "9",
        "true",
    )
    (before,) = swarm.view.services.all()
    await cli("update", "--replicas", "0", "--detach=false", "tick")
    (after,) = swarm.view.services.all()
    assert (after.spec.replicated.replicas, after.spec.task) == (0, before.spec.task)
    await cli("update", "--read-only=false", "--mount-rm", "/data", "--limit-pids", "0", "tick")
    (shown,) = json.loads(await cli("inspect", "tick"))
    task = shown["Spec"]["TaskTemplate"]
    assert {key: value for key, value in task["ProcessSpec"].items() if value} == {
        "Args": ["true"],
        "User": "7",
    }
    assert "Pids" not in json.dumps(task)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["secret", "config"])
async def test_secrets_and_configs(
    swarm: Any, attempt: Any, cli: Cli, tmp_path: Any, kind: str
) -> None:
    (tmp_path / "file").write_bytes(b"\xef\xbb\xbfhunter2\r\n")
    _, made, _ = await attempt(kind, "create", "-l", "a=b", "pw", str(tmp_path / "file"))
    (stored,) = getattr(swarm.view, f"{kind}s").all()
    assert (stored.id, stored.spec.data) == (made.strip(), b"\xef\xbb\xbfhunter2\r\n")
    assert (await attempt(kind, "ls", "--format", "{{.Name}} {{.Labels}}"))[1] == "pw a=b\n"
    assert ("hunter2" in (await attempt(kind, "inspect", "--pretty", "pw"))[1]) is (
        kind == "config"
    )
    await cli("create", "--name", "web", "--image", "nginx", f"--{kind}", "pw")
    assert "in use" in (await attempt(kind, "rm", "pw"))[2]
    await cli("update", f"--{kind}-rm", "pw", "web")
    assert (await attempt(kind, "rm", "pw"))[:2] == (0, "pw\n")


@pytest.mark.long
async def test_scaling_does_not_restart_the_tasks(swarm: Any, cli: Cli) -> None:
    """Clients send back the whole spec, but do not see all of it."""
    await cli("create", "--name", "web", "--image", "nginx", "--limit-pids", "9")
    await cli(
        "create", "--name", "tick", "--limit-pids", "9", "--user", "nobody", "--", "sleep", "9"
    )
    before = {each.id: each.spec for each in swarm.view.services.all()}
    await cli("scale", "web=3", "tick=3")

    def scale_as_docker() -> None:
        api = Api(f"unix://{swarm.run_dir / MANAGER_SOCKET}")
        found = api.get("/services/web")
        assert found["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"] == "nginx"
        found["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"] = "nginx:latest"
        found["Spec"]["Labels"] = {"scaled": "yes"}
        target = path("services", found["ID"], "update", version=found["Version"]["Index"])
        api.call("POST", target, found["Spec"])

    await asyncio.to_thread(scale_as_docker)
    for each in swarm.view.services.all():
        assert each.spec.replicated.replicas == 3
        assert each.spec.task == before[each.id].task


@pytest.mark.long
async def test_tokens_keys_and_settings(
    swarm: Any, attempt: Callable[..., Awaitable[tuple[int, str, str]]]
) -> None:
    async def run(*words: str) -> str:
        status, out, err = await attempt(*words)
        assert (status, err) == (0, "")
        return out.removesuffix("\n")

    tokens = swarm.cluster.root_ca.join_tokens
    assert await run("join-token", "-q", "worker") == tokens.worker
    new = await run("join-token", "--rotate", "-q", "worker")
    assert new != tokens.worker
    assert swarm.cluster.root_ca.join_tokens == replace(tokens, worker=new)

    assert (await attempt("unlock-key"))[1:] == ("", "Error: no unlock key is set\n")
    assert (await attempt("unlock-key", "--rotate"))[2].endswith("autolock is not turned on\n")
    shown = await run("update", "--autolock", "true", "--cert-expiry", "48h")
    key = await run("unlock-key", "-q")
    assert f"\n    {key}\n" in shown
    assert await run("unlock-key", "--rotate", "-q") != key

    assert await run("update", "--scheduler", "false", "--autolock", "true") == "Swarm updated."
    spec = swarm.cluster.spec
    assert spec.annotations.labels == {SCHEDULER_LABEL: "external"}
    assert spec.ca_config.node_cert_expiry == 48 * 3600 * 10**9
    await run("update", "--scheduler", "true", "--autolock", "false")
    assert swarm.cluster.spec.annotations.labels == {}
    assert not swarm.cluster.spec.encryption_config.auto_lock_managers


@pytest.mark.long
async def test_a_drain_can_be_cancelled_in_a_terminal(swarm, api, monkeypatch, capsys):
    def press_ctrl_c(seconds):
        assert seconds == node_drain.PAUSE_SECONDS
        raise KeyboardInterrupt

    async def run(line):
        status = await asyncio.to_thread(invoke, line.split())
        return status, swarm.view.nodes.require(engine.node_id).spec.availability.name

    monkeypatch.setenv(SWARM_HOST, f"unix://{swarm.run_dir / MANAGER_SOCKET}")
    engine = await swarm.worker("w7")
    session = await engine.register()
    await run("service create --name db --image db --sticky")
    service_id = swarm.view.services.find("db").id
    async with connect_local(swarm.run_dir / MANAGER_SOCKET) as client:
        await client.create_tasks(
            [TaskPlacement(node_id=engine.node_id, service_id=service_id, slot=1)]
        )
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    monkeypatch.setattr(node_drain, "time", SimpleNamespace(sleep=press_ctrl_c))
    assert await run("node update --availability drain w7") == (130, "ACTIVE")
    assert "service db is sticky" in capsys.readouterr().err
    assert await run("node update --availability pause --dry-run w7") == (1, "ACTIVE")
    assert await run("node update --availability drain --dry-run w7") == (0, "ACTIVE")
    assert await run("node update --availability drain --yes w7") == (0, "DRAIN")
    await session.close()


@pytest.mark.parametrize(
    ("client", "stays"), [("docker-sdk-python/7.1.0", False), ("Docker-Client/29.5.0", True)]
)
async def test_only_stack_deploy_keeps_a_sticky_label_that_was_left_out(swarm, api, client, stays):
    stack = {"com.docker.stack.namespace": "app"}
    mounts = [{"Type": "volume", "Source": "data", "Target": "/data"}]
    spec = {"Name": "db", "TaskTemplate": {"ContainerSpec": {"Image": "db:1", "Mounts": mounts}}}
    async with aiohttp.ClientSession(
        "http://swarm",
        connector=aiohttp.UnixConnector(
            str((swarm.run_dir / MANAGER_SOCKET).with_name(DOCKER_SOCKET))
        ),
        headers={"User-Agent": client},
        raise_for_status=True,
    ) as session:

        async def call(method, url, body=None):
            async with session.request(method, url, json=body) as response:
                return await response.json()

        sticky = stack | {"overswarm.sticky": "true"}
        await call("POST", "/services/create", spec | {"Labels": sticky})
        version = (await call("GET", "/services/db"))["Version"]["Index"]
        await call("POST", f"/services/db/update?version={version}", spec | {"Labels": stack})
        assert (await call("GET", "/services/db"))["Spec"]["Labels"] == (sticky if stays else stack)
