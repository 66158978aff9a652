"""The manager process: readiness, signals, SIGKILL and errors."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import select
import signal
import socket
import sys
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
from support.harness.ports import free_port

from swarm.api.docker.swarmkit import control_pb2, control_pb2_grpc
from swarm.linux import libc
from swarm.process.notify import Notifier


class Process:
    """``python -m manager`` and its notification socket."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        (directory / "s").mkdir()
        self.address = f"127.0.0.1:{free_port()}"
        self.configure()
        self.notify = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self.notify.bind(str(directory / "n"))
        self.process: asyncio.subprocess.Process | None = None

    def configure(self, **more: Any) -> None:
        config = {"listen_addr": self.address, "advertise_addr": self.address, **more}
        (self.directory / "s" / "manager.json").write_text(json.dumps(config))

    async def start(self, *arguments: str) -> None:
        self.process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            "manager",
            "--state-dir",
            str(self.directory / "s"),
            "--run-dir",
            str(self.directory / "r"),
            *arguments,
            env={**os.environ, "NOTIFY_SOCKET": str(self.directory / "n")},
            stdin=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )

    async def said(self) -> str:
        """Return the next notification."""
        async with asyncio.timeout(20):
            return (await asyncio.get_running_loop().sock_recv(self.notify, 8192)).decode()

    async def ended(self) -> tuple[int, str]:
        """Wait for the process; return its exit code and standard error."""
        assert self.process is not None
        async with asyncio.timeout(20):
            _, errors = await self.process.communicate()
        assert self.process.returncode is not None
        return self.process.returncode, errors.decode()

    async def networks(self) -> dict[str, str]:
        """Return ids of networks by name, over the local socket."""
        path = self.directory / "r" / "manager" / "control.sock"
        async with grpc.aio.insecure_channel(f"unix:{path}") as channel:
            stub = control_pb2_grpc.ControlStub(channel)
            answer = await stub.ListNetworks(control_pb2.ListNetworksRequest(), timeout=10)
        return {each.spec.annotations.name: each.id for each in answer.networks}

    async def worker_token(self) -> str:
        """Return the token workers join with."""
        path = self.directory / "r" / "manager" / "control.sock"
        async with grpc.aio.insecure_channel(f"unix:{path}") as channel:
            stub = control_pb2_grpc.ControlStub(channel)
            answer = await stub.ListClusters(control_pb2.ListClustersRequest(), timeout=10)
        return str(answer.clusters[0].root_ca.join_tokens.worker)

    async def create(self, name: str, *, attachable: bool = False) -> None:
        path = self.directory / "r" / "manager" / "control.sock"
        request = control_pb2.CreateNetworkRequest()
        request.spec.annotations.name = name
        request.spec.attachable = attachable
        async with grpc.aio.insecure_channel(f"unix:{path}") as channel:
            await control_pb2_grpc.ControlStub(channel).CreateNetwork(request, timeout=10)


@pytest.fixture
async def process(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Process]:
    made = Process(tmp_path_factory.mktemp("p"))
    try:
        yield made
    finally:
        made.notify.close()
        if made.process is not None and made.process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                made.process.kill()
            await made.process.communicate()


@pytest.mark.long
async def test_the_state_survives_sigkill_and_sigterm_exits_cleanly(process: Process) -> None:
    await process.start()
    assert (await process.said()).startswith("READY=1\nSTATUS=serving on ")
    await process.create("web")
    before = await process.networks()
    assert process.process is not None
    process.process.send_signal(signal.SIGKILL)
    assert (await process.ended())[0] == -signal.SIGKILL

    await process.start()
    assert (await process.said()).startswith("READY=1")
    assert await process.networks() == before
    assert before.keys() == {"ingress", "web"}
    process.process.send_signal(signal.SIGTERM)
    assert await process.said() == "STOPPING=1"
    code, errors = await process.ended()
    assert code == 0, errors
    assert "Traceback" not in errors


@pytest.mark.long
async def test_an_engine_reconnects_after_its_manager_was_killed(
    process: Process, make_engine: Callable[[str], Any]
) -> None:
    """Its identity, task and address are unchanged."""
    await process.start()
    await process.said()
    await process.create("web", attachable=True)
    engine = await make_engine(process.address).join(await process.worker_token())
    session = await engine.register()
    task = await engine.attach("web")
    await session.assignments.until(lambda _: task in session.known())
    await engine.report(session.id, task, 512)
    address = session.known()[task].networks[0].addresses[0]
    assert process.process is not None
    process.process.kill()
    await process.ended()
    await session.session.until(lambda j: j.end)
    await session.close()

    await process.start()
    await process.said()
    again = await engine.register(session.id)
    assert again.id != session.id
    assert again.known()[task].networks[0].addresses[0] == address
    await engine.detach(task)
    await again.assignments.until(lambda _: not again.known())


def front_of(process: Process) -> int:
    """Return the process that serves the manager's port."""
    assert process.process is not None
    pid = process.process.pid
    return int(Path(f"/proc/{pid}/task/{pid}/children").read_text())


@pytest.mark.long
async def test_the_front_ends_with_the_manager(process: Process) -> None:
    await process.start()
    await process.said()
    front = libc.pidfd_open(front_of(process))
    assert process.process is not None
    process.process.kill()
    await process.ended()
    assert select.select([front], [], [], 10)[0]
    os.close(front)


@pytest.mark.long
async def test_a_manager_without_its_front_ends_and_says_why(process: Process) -> None:
    await process.start()
    await process.said()
    os.kill(front_of(process), signal.SIGKILL)
    code, errors = await process.ended()
    assert code == 1
    assert "the process that serves the manager's port has ended" in errors.splitlines()[-1]


@pytest.mark.long
async def test_only_root_can_open_the_sockets(process: Process) -> None:
    await process.start()
    await process.said()
    directory = process.directory / "r" / "manager"
    assert directory.stat().st_mode & 0o777 == 0o700
    assert (directory / "control.sock").stat().st_mode & 0o777 == 0o600


@pytest.mark.long
async def test_a_listen_port_in_use_is_reported_before_the_swarm_is_created(
    process: Process,
) -> None:
    host, port = process.address.split(":")
    with socket.socket() as taken:
        taken.bind((host, int(port)))
        taken.listen()
        await process.start()
        said = await process.said()
        code, errors = await process.ended()
    assert code == 1
    assert said.splitlines() == [f"STATUS={errors.strip().splitlines()[-1]}", "ERRNO=5"]
    assert f"cannot listen on {process.address}" in said
    assert not (process.directory / "s" / "raft" / "raft.db").exists()
    await process.start()
    assert (await process.said()).startswith("READY=1")


async def test_an_invalid_configuration_is_reported_in_one_line(process: Process) -> None:
    process.configure(colour="blue")
    await process.start()
    assert (
        await process.said() == "STATUS=unknown key in the manager configuration: colour\nERRNO=5"
    )
    assert (await process.ended())[0] == 1


@pytest.mark.long
async def test_a_locked_manager_exits_with_its_own_code(process: Process) -> None:
    from swarm.api.docker.swarmkit import ca_pb2, ca_pb2_grpc
    from swarm.identity.unlock import format_unlock_key

    process.configure(autolock=True)
    await process.start()
    await process.said()
    path = process.directory / "r" / "manager" / "control.sock"
    async with grpc.aio.insecure_channel(f"unix:{path}") as channel:
        answer = await ca_pb2_grpc.CAStub(channel).GetUnlockKey(ca_pb2.GetUnlockKeyRequest())
    assert process.process is not None
    process.process.send_signal(signal.SIGTERM)
    await process.said()
    await process.ended()

    await process.start()
    assert "locked" in await process.said()
    assert (await process.ended())[0] == 3
    await process.start("--unlock")
    assert process.process.stdin is not None
    process.process.stdin.write(f"{format_unlock_key(answer.unlock_key)}\n".encode())
    assert (await process.said()).startswith("READY=1")


@pytest.mark.long
async def test_it_reports_again_after_a_restart_in_place(process: Process) -> None:
    await process.start()
    assert (await process.said()).startswith("READY=1")
    process.process.send_signal(signal.SIGHUP)
    assert (await process.said()).startswith("READY=1")


def test_no_notification_socket_is_needed(tmp_path: Path) -> None:
    Notifier(None).ready("x")
    Notifier(str(tmp_path / "nobody")).ready("x")
    Notifier("@overswarm-test-nobody").stopping()


def test_a_status_is_one_line(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind(str(tmp_path / "n"))
        Notifier(str(tmp_path / "n")).status("a\nREADY=1\nb")
        assert listener.recv(100) == b"STATUS=a READY=1 b"
