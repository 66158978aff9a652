"""A restarted daemon replaces a real manager that is hung, but not one that only waits."""

import asyncio
import contextlib
import json
import os
import signal
import sys

import grpc.aio
import pytest
from support.harness.ports import free_port
from support.waiting import until

from agent.lifecycle import processes
from agent.member import hung_manager
from agent.member.hung_manager import BUSY_SAMPLES, IDLE_SAMPLES, Silence, is_hung
from agent.member.manager import PID_FILE, ManagerProcess
from swarm.api.docker.swarmkit import control_pb2, control_pb2_grpc
from swarm.contract import MANAGER_LIVENESS_SOCKET, MANAGER_SOCKET

FAULTY_MANAGER = """
import pkgutil, runpy, sys, time
from pathlib import Path
import manager.process.front

owner, _, name = sys.argv.pop(1).rpartition(".")
directory = Path(sys.argv[-1])
fork = manager.process.front.Front.fork

def fork_and_add_fault():
    front = fork()
    original = getattr(pkgutil.resolve_name(owner), name)

    def blocking(*args, **options):
        while (directory / "block").exists():
            (directory / "blocked").touch()
            time.sleep(0.2)
        return original(*args, **options)

    setattr(pkgutil.resolve_name(owner), name, blocking)
    return front

manager.process.front.Front.fork = fork_and_add_fault
runpy.run_module("manager", run_name="__main__")
"""
"""A manager in which one method blocks its thread while the file ``block`` exists."""

MAIN_LOOP = "manager.raft.thread:RaftThread.propose"
RAFT_LOOP = "manager.raft.node:RaftNode.propose"
DISK = "manager.raft.storage:RaftStorage.save"


@pytest.fixture
def directory(tmp_path_factory):
    path = tmp_path_factory.mktemp("hung")
    address = f"127.0.0.1:{free_port()}"
    config = {"listen_addr": address, "advertise_addr": address}
    (path / "manager.json").write_text(json.dumps(config))
    return path


@contextlib.contextmanager
def orphan(directory, method):
    options = ("--state-dir", str(directory), "--run-dir", str(directory))
    command = (sys.executable, "-c", FAULTY_MANAGER, method, *options)
    process = processes.start(command, directory / PID_FILE)
    try:
        yield process.child
    finally:
        process.child.kill()
        process.child.wait()
        os.close(process.fd)


async def write(directory, name):
    request = control_pb2.CreateNetworkRequest()
    request.spec.annotations.name = name
    async with grpc.aio.insecure_channel(f"unix:{directory / MANAGER_SOCKET}") as channel:
        await control_pb2_grpc.ControlStub(channel).CreateNetwork(request, timeout=60)


async def block_a_write(directory):
    await until((directory / MANAGER_LIVENESS_SOCKET).exists)
    (directory / "block").touch()
    writing = asyncio.create_task(write(directory, "blocked"))
    await until((directory / "blocked").exists)
    writing.cancel()
    await asyncio.wait([writing])


@pytest.mark.long
@pytest.mark.parametrize("method", [MAIN_LOOP, RAFT_LOOP])
async def test_a_hung_manager_is_replaced(directory, method, monkeypatch):
    monkeypatch.setattr(hung_manager, "SAMPLE_SECONDS", 0.02)
    with orphan(directory, method) as old:
        await block_a_write(directory)
        manager = ManagerProcess(
            state_dir=directory, run_dir=directory, configure=lambda: asyncio.sleep(0)
        )
        async with asyncio.TaskGroup() as group:
            running = group.create_task(manager.run())
            await until(lambda: manager.pid not in {None, old.pid})
            assert old.wait() == -signal.SIGKILL
            await manager.ready(60)
            await write(directory, "works")
            running.cancel()
    assert not (directory / MANAGER_LIVENESS_SOCKET).exists()


@pytest.mark.long
async def test_a_manager_that_waits_for_its_disk_is_kept(directory):
    with orphan(directory, DISK) as old:
        await block_a_write(directory)
        assert not await is_hung(old.pid, directory)


@pytest.mark.long
async def test_a_loading_manager_is_kept_unless_it_is_stopped(directory, monkeypatch):
    samples = []
    sample = hung_manager._thread_states
    (directory / "block").touch()
    with orphan(directory, MAIN_LOOP) as old:
        await until((directory / "blocked").exists)
        monkeypatch.setattr(hung_manager, "SAMPLE_SECONDS", 0.001)
        monkeypatch.setattr(
            hung_manager, "_thread_states", lambda pid: samples.append(pid) or sample(pid)
        )
        verdict = asyncio.create_task(is_hung(old.pid, directory))
        await until(lambda: len(samples) > IDLE_SAMPLES + BUSY_SAMPLES)
        assert not verdict.done()
        old.send_signal(signal.SIGSTOP)
        assert await verdict


@pytest.mark.parametrize(
    ("states", "limit"), [("S", IDLE_SAMPLES), ("T", IDLE_SAMPLES), ("SR", BUSY_SAMPLES)]
)
def test_only_samples_without_a_wait_for_a_disk_count(states, limit):
    silence = Silence()
    for _ in range(limit):
        silence.add({*states, "D"})
        assert not silence.is_too_long
        silence.add(set(states))
    assert silence.is_too_long
