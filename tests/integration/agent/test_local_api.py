"""The local API over its socket, on a node outside a cluster."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import stat
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import grpc
import grpc.aio
import pytest

from agent.api.containers import Containers
from agent.api.proxy import ManagerProxy
from agent.api.server import ApiServer
from agent.api.service import LocalService
from agent.config import Options
from agent.daemon import _locked
from agent.dns.names import NameTable
from agent.dns.service import DnsService
from agent.member.addressing import follow_host
from agent.member.member import Member
from agent.member.role import ManagerRole
from agent.runtime.runtime import Runtime
from swarm.api.docker.swarmkit import control_pb2, control_pb2_grpc
from swarm.api.overswarm.v1 import local_pb2, local_pb2_grpc
from swarm.contract import DAEMON_READ_SOCKET
from swarm.errors import HostError, PreconditionError
from swarm.net.direct_reads import ReadClient


@pytest.fixture(autouse=True)
def _no_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    """Stop wrongly accepted requests early: these tests use the machine's network namespace."""

    def refuse(*_: object) -> None:
        raise HostError("the request was accepted")

    monkeypatch.setattr(ManagerRole, "start_manager", refuse)
    monkeypatch.setattr(Member, "start_running", refuse)


@contextlib.asynccontextmanager
async def _serving(tmp_path: Path) -> AsyncIterator[grpc.aio.Channel]:
    dns = DnsService(NameTable(), rng=random.Random(1))
    runtime = Runtime(tmp_path / "run")
    (tmp_path / "run").mkdir()
    member = Member(
        Options(state_dir=tmp_path / "state", run_dir=tmp_path / "run", hostname="h1"),
        dns=dns,
        runtime=runtime,
    )
    containers = Containers(runtime, member)
    path = tmp_path / "s.sock"
    api = ApiServer(
        path,
        LocalService(member, runtime, containers),
        ManagerProxy(tmp_path / "run", member.status, lambda forward: forward()),
    )
    async with asyncio.timeout(20), asyncio.TaskGroup() as group:
        tasks = [group.create_task(member.run(follow_host))]
        await member.ready.wait()
        tasks.append(group.create_task(api.run()))
        await api.ready.wait()
        async with grpc.aio.insecure_channel(f"unix:{path}") as channel:
            yield channel
        for task in tasks:
            task.cancel()


async def test_a_direct_read_describes_the_node_as_grpc_does(tmp_path: Path) -> None:
    async with _serving(tmp_path) as channel:
        expected = await local_pb2_grpc.LocalStub(channel).Info(local_pb2.InfoRequest())
        with contextlib.closing(ReadClient(tmp_path / DAEMON_READ_SOCKET)) as client:
            assert await client.call("Info", b"") == expected.SerializeToString()
            assert await client.call("Leave", b"") is None


async def test_info_outside_a_cluster(tmp_path: Path) -> None:
    async with _serving(tmp_path) as channel:
        info = await local_pb2_grpc.LocalStub(channel).Info(local_pb2.InfoRequest())
        mode = stat.S_IMODE((tmp_path / "s.sock").stat().st_mode)
    assert info.lifecycle == local_pb2.NODE_LIFECYCLE_INACTIVE
    assert (info.hostname, info.error, info.node_id) == ("h1", "", "")
    assert mode == 0o660
    assert not (tmp_path / "s.sock").exists()


@pytest.mark.parametrize(
    ("method", "request_", "code", "words"),
    [
        (
            "Init",
            local_pb2.InitRequest(advertise_addr="127.0.0.77"),
            grpc.StatusCode.INVALID_ARGUMENT,
            "127.0.0.77 is not an address of this host",
        ),
        (
            "Init",
            local_pb2.InitRequest(advertise_addr="127.0.0.1", data_path_port=80),
            grpc.StatusCode.INVALID_ARGUMENT,
            "Datapath port number is not in valid range (1024-49151) : 80",
        ),
        (
            "Init",
            local_pb2.InitRequest(advertise_addr="127.0.0.1", default_addr_pools=["10.0.0.0/33"]),
            grpc.StatusCode.INVALID_ARGUMENT,
            "10.0.0.0/33",
        ),
        (
            "Join",
            local_pb2.JoinRequest(remote_addrs=["127.0.0.1"], token="nonsense"),
            grpc.StatusCode.INVALID_ARGUMENT,
            "SWMTKN",
        ),
        ("Join", local_pb2.JoinRequest(), grpc.StatusCode.INVALID_ARGUMENT, "manager address"),
        (
            "Leave",
            local_pb2.LeaveRequest(),
            grpc.StatusCode.FAILED_PRECONDITION,
            "not part of a swarm",
        ),
        (
            "CreateContainer",
            local_pb2.CreateContainerRequest(
                argv=["true"], networks=[local_pb2.EndpointSettings(network="n")]
            ),
            grpc.StatusCode.FAILED_PRECONDITION,
            "not a swarm manager",
        ),
        (
            "CreateContainer",
            local_pb2.CreateContainerRequest(argv=["true"], env=["novalue"]),
            grpc.StatusCode.INVALID_ARGUMENT,
            "novalue",
        ),
        (
            "StartContainer",
            local_pb2.StartContainerRequest(container="nope"),
            grpc.StatusCode.NOT_FOUND,
            "nope",
        ),
        (
            "AttachNamespace",
            local_pb2.AttachNamespaceRequest(netns_path="relative"),
            grpc.StatusCode.INVALID_ARGUMENT,
            "absolute path",
        ),
        (
            "GossipStatus",
            local_pb2.GossipStatusRequest(),
            grpc.StatusCode.FAILED_PRECONDITION,
            "gossip is not running",
        ),
    ],
)
async def test_bad_request_gets_one_clear_error_and_leaves_no_file(
    tmp_path: Path, method: str, request_: object, code: grpc.StatusCode, words: str
) -> None:
    async with _serving(tmp_path) as channel:
        stub = local_pb2_grpc.LocalStub(channel)
        with pytest.raises(grpc.aio.AioRpcError) as error:
            await getattr(stub, method)(request_)
        info = await stub.Info(local_pb2.InfoRequest())
    assert error.value.code() is code
    assert words in (error.value.details() or "")
    assert info.lifecycle == local_pb2.NODE_LIFECYCLE_INACTIVE
    assert not (tmp_path / "state").exists() or not list((tmp_path / "state").iterdir())


async def test_state_directory_with_other_files_is_rejected_not_emptied(tmp_path: Path) -> None:
    (tmp_path / "state").mkdir(mode=0o700)
    (tmp_path / "state" / "precious").write_text("x")
    async with _serving(tmp_path) as channel:
        with pytest.raises(grpc.aio.AioRpcError) as error:
            await local_pb2_grpc.LocalStub(channel).Join(
                local_pb2.JoinRequest(remote_addrs=["127.0.0.1"], token="SWMTKN-1-x-y")
            )
    assert "precious" in (error.value.details() or "")
    assert (tmp_path / "state" / "precious").read_text() == "x"


async def test_control_api_outside_a_cluster(tmp_path: Path) -> None:
    async with _serving(tmp_path) as channel:
        with pytest.raises(grpc.aio.AioRpcError) as error:
            await control_pb2_grpc.ControlStub(channel).ListNodes(control_pb2.ListNodesRequest())
    assert error.value.code() is grpc.StatusCode.FAILED_PRECONDITION
    assert 'Use "swarm init" or "swarm join"' in (error.value.details() or "")


def test_second_daemon_on_one_directory_is_rejected(tmp_path: Path) -> None:
    with (
        _locked(tmp_path),
        pytest.raises(PreconditionError, match=f"process {os.getpid()}"),
        _locked(tmp_path),
    ):
        pass  # pragma: no cover  # never reached
    with _locked(tmp_path):
        assert stat.S_IMODE(tmp_path.stat().st_mode) == 0o711


def test_daemon_without_root(tmp_path: Path) -> None:
    """In a separate process, because the daemon configures logging."""
    code = (
        "import os, sys; os.geteuid = lambda: 1000; from agent.daemon import main;"
        f"sys.exit(main(['--state-dir', '{tmp_path}/s', '--run-dir', '{tmp_path}/r']))"
    )
    ended = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=False
    )
    assert ended.returncode == 1
    assert "needs root" in ended.stderr
    assert not (tmp_path / "r").exists()
