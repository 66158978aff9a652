"""Requests of the plugin, over its socket."""

from __future__ import annotations

import asyncio
import contextlib
import json
import stat
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from support.samples.networks import CONTAINER, SampleNode
from support.waiting import until

from agent.engines.cni import server
from agent.engines.cni.requests import MAX_REQUEST
from agent.engines.cni.server import CniServer
from agent.networks import Networks, NetworksGate, gate
from agent.ports import hostports
from agent.status import StandaloneStatus
from swarm.errors import DeadlineError

NETNS = "/run/netns/one"


@pytest.fixture
async def running(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[tuple[SampleNode, Networks, Path]]:
    monkeypatch.setattr(server, "has_default_route", lambda _: False)
    monkeypatch.setattr(hostports, "_enable_loopback", lambda *_: None)
    world, path = SampleNode(tmp_path), tmp_path / "cni.sock"
    async with world.start() as networks:
        opened = NetworksGate(StandaloneStatus())
        with opened.open(networks):
            async with serving(path, opened):
                yield world, networks, path


@contextlib.asynccontextmanager
async def serving(path: Path, networks: NetworksGate, no_manager: str = "") -> AsyncIterator[None]:
    task = asyncio.ensure_future(CniServer(path, networks, no_manager=lambda: no_manager).run())
    await until(lambda: path.exists() and stat.S_IMODE(path.stat().st_mode) == 0o600)
    yield
    task.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await task


async def send(path: Path, data: bytes) -> bytes:
    reader, writer = await asyncio.open_unix_connection(path)
    writer.write(data)
    writer.write_eof()
    answer = await reader.read()
    writer.close()
    return answer


async def call(path: Path, command: str, netns: str = NETNS, **config: Any) -> dict[str, Any]:
    """Return the answer to a request, which the exit code must fit."""
    fields = {
        "CNI_COMMAND": command,
        "CNI_CONTAINERID": CONTAINER,
        "CNI_NETNS": netns,
        "CNI_IFNAME": "eth0",
    }
    head = "\0".join(f"{name}={value}" for name, value in fields.items()).encode()
    content = {"cniVersion": "1.0.0", "name": "backend1", **config}
    answer = await send(path, head + b"\0\0" + json.dumps(content).encode())
    found: dict[str, Any] = json.loads(answer[1:] or b"{}")
    assert answer[:1] == (b"1" if "code" in found else b"0")
    return found


async def test_a_repeated_request_returns_the_same_endpoint(running: Any) -> None:
    _, networks, path = running
    first = await call(path, "ADD")
    assert await call(path, "ADD") == first
    assert len(networks.attachments()) == 1


async def test_a_container_that_was_started_again_moves(running: Any) -> None:
    """Its runtime was killed before it could detach the old namespace."""
    _, networks, path = running
    await call(path, "ADD")
    await call(path, "ADD", netns="/run/netns/two")
    assert [each.netns for each in networks.attachments()] == ["/run/netns/two"]


async def test_a_delete_waits_for_the_attach_that_it_undoes(running: Any) -> None:
    """A user interrupts 'podman run'."""
    world, networks, path = running
    world.session.delay = True
    adding = asyncio.ensure_future(call(path, "ADD"))
    await until(lambda: bool(world.session.delayed))
    deleting = asyncio.ensure_future(call(path, "DEL"))
    await asyncio.sleep(0.01)  # it must have arrived; the test is right if not
    world.session.assign(world.session.delayed[0])
    await adding
    assert await deleting == {}
    assert networks.attachments() == []


async def test_errors_are_in_the_format_of_the_runtime(running: Any) -> None:
    world, _, path = running
    assert (await call(path, "ADD", name="none"))["code"] == 100
    assert "unknown command" in (await call(path, "FLY"))["msg"]
    world.session.errors.append(DeadlineError("no manager"))
    later = await call(path, "ADD")
    assert (later["code"], later["msg"]) == (11, "no manager")
    answer = await send(path, b"1=setup\02=/x\0\0{}")
    assert answer.startswith(b'1{"error": ')


async def test_hostile_requests_are_answered(running: Any) -> None:
    _, _, path = running
    for data in (b"", b"\0" * 100, b"\xff\0\0\xff", b"CNI_COMMAND=ADD\0\0" + b"[" * MAX_REQUEST):
        assert (await send(path, data)).startswith(b"1{")
    assert await call(path, "STATUS") == {}


async def test_add_extends_the_result_of_earlier_plugins(running: Any) -> None:
    previous = {
        "cniVersion": "1.0.0",
        "interfaces": [{"name": "br0"}, {"name": "net1", "sandbox": NETNS}],
        "ips": [{"address": "192.0.2.5/24", "interface": 1}],
        "routes": [{"dst": "0.0.0.0/0"}],
        "dns": {"nameservers": ["192.0.2.1"], "search": ["example.com"]},
    }
    result = await call(running[2], "ADD", prevResult=previous)
    assert [interface["name"] for interface in result["interfaces"]] == ["br0", "net1", "eth0"]
    assert [ip["interface"] for ip in result["ips"]] == [1, 2]
    assert result["routes"][0] == previous["routes"][0]
    assert result["dns"] == {"nameservers": ["127.0.0.11", "192.0.2.1"], "search": ["example.com"]}


@pytest.mark.parametrize("previous", [7, {"ips": "x"}, {"ips": [{}]}, {"dns": {"nameservers": 1}}])
async def test_a_malformed_previous_result_attaches_nothing(running: Any, previous: Any) -> None:
    _, networks, path = running
    refused = await call(path, "ADD", prevResult=previous, cniVersion="1.1.0")
    assert (refused["code"], refused["cniVersion"]) == (7, "1.1.0")
    assert networks.attachments() == []


async def test_without_networks_only_releases_succeed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gate, "WAIT_SECONDS", 0)
    path = tmp_path / "cni.sock"
    async with serving(path, NetworksGate(StandaloneStatus(why_no_networks="the swarm is locked"))):
        answers = {name: await call(path, name) for name in ("ADD", "CHECK", "STATUS", "DEL", "GC")}
    assert [answer.get("code") for answer in answers.values()] == [11, 11, 50, None, None]
    assert answers["STATUS"]["msg"].endswith("the swarm is locked")


@pytest.mark.parametrize(("problem", "code"), [("no_manager", 50), ("no_traffic", 51)])
async def test_status_fails_while_add_cannot_work(running: Any, problem: str, code: int) -> None:
    _, networks, path = running
    reasons = {"no_manager": "", "no_traffic": "", problem: "the reason"}
    opened = NetworksGate(StandaloneStatus(problem=reasons["no_traffic"]))
    path = path.with_name("other.sock")
    with opened.open(networks):
        async with serving(path, opened, reasons["no_manager"]):
            answer = await call(path, "STATUS", cniVersion="1.1.0")
    assert answer["code"] == code
    assert answer["msg"].endswith("the reason")


async def test_malformed_calls_get_the_codes_of_the_specification(running: Any) -> None:
    path = running[2]
    answer = await call(path, "CHECK", netns="")
    assert (answer["code"], answer["msg"].split()[-1]) == (4, "CNI_NETNS")
    assert json.loads((await send(path, b"CNI_COMMAND=ADD\0\0{"))[1:])["code"] == 6
