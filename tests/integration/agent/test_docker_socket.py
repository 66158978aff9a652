"""The Docker API's socket: the process behind it, and its life from one daemon to the next."""

from __future__ import annotations

import asyncio
import contextlib
import grp
import json
import os
import shutil
import signal
import socket
import stat
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from support.docker.operator_ca import OperatorCa
from support.waiting import eventually, until

from agent.api.docker import DockerSocket
from agent.api.redirect import Redirect
from agent.config import Options
from agent.keeper.keeper import SocketKeeper
from agent.keeper.protocol import CONTROL_SOCKET
from agent.lifecycle import api_process, processes
from agent.lifecycle.side_jobs import SIDE_JOBS
from swarm.contract import API_PID_FILE, DOCKER_SOCKET
from swarmctl.lab.processes import start_time, wait_until

REQUEST = b"GET /v9.9/info HTTP/1.1\r\nHost: x\r\n\r\n"
DAEMON = """
import asyncio, pathlib, sys
from agent.api.docker import DockerSocket
from agent.config import Options
from agent.keeper.keeper import SocketKeeper
folder = pathlib.Path(sys.argv[1])
keeper = SocketKeeper(folder)
keeper.take_over()
api = DockerSocket(Options(run_dir=folder, engine=folder / "no.sock", log_level="error"), keeper)
api.open()
print(flush=True)
async def run():
    await asyncio.gather(api.run(), keeper.run())
asyncio.run(run())
"""


@contextlib.asynccontextmanager
async def running(folder: Path, **options) -> AsyncIterator[None]:
    keeper = SocketKeeper(folder)
    keeper.take_over()
    api = DockerSocket(Options(run_dir=folder, engine=folder / "no.sock", **options), keeper)
    api.open()
    try:
        async with asyncio.timeout(60), asyncio.TaskGroup() as group:
            task = group.create_task(api.run())
            yield
            task.cancel()
    finally:
        keeper.stop()
        api.close(keep=False)


async def status_line(path: Path) -> bytes:
    reader, writer = await asyncio.open_unix_connection(path)
    with contextlib.closing(writer):
        writer.write(REQUEST)
        return await reader.readline()


async def test_the_first_client_starts_the_process(tmp_path: Path) -> None:
    path = tmp_path / DOCKER_SOCKET
    path.mkdir()  # as Docker does for a container that mounts it too early
    async with running(tmp_path):
        assert stat.S_IMODE(path.stat().st_mode) == 0o660
        assert not (tmp_path / "engineapi.pid").exists()
        assert (await status_line(path)).startswith(b"HTTP/1.1 400")
        assert (tmp_path / "engineapi.pid").exists()
    assert not path.exists()


async def test_a_process_that_does_not_retire_is_killed(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(api_process, "STOP_TIMEOUT", 0.05)
    hung = processes.start(["sleep", "60"], tmp_path / API_PID_FILE)
    os.kill(hung.pid, signal.SIGSTOP)
    await until(lambda: os.waitid(os.P_PID, hung.pid, os.WSTOPPED | os.WNOHANG))
    await api_process.ApiProcess(tmp_path).retire()
    assert await processes.wait(hung, tmp_path / API_PID_FILE) == -signal.SIGKILL


async def test_the_daemon_goes_on_without_a_socket(tmp_path: Path) -> None:
    folder = tmp_path / ("x" * 100)
    api = DockerSocket(
        Options(run_dir=folder, engine=folder / "no.sock", log_level="info"), SocketKeeper(folder)
    )
    assert not api.open()
    await api.run()


@contextlib.contextmanager
def daemon(folder: Path):
    """Run a process that serves the socket, and kill it at the end."""
    with subprocess.Popen([sys.executable, "-c", DAEMON, folder], stdout=subprocess.PIPE) as child:
        try:
            child.stdout.readline()
            yield child
        finally:
            child.kill()


def keepers(child: subprocess.Popen) -> list[int]:
    return [
        int(pid) for pid in Path(f"/proc/{child.pid}/task/{child.pid}/children").read_text().split()
    ]


@pytest.mark.long
async def test_the_socket_outlives_daemons_and_keepers(tmp_path: Path) -> None:
    path, mounted = tmp_path / DOCKER_SOCKET, tmp_path / "mounted"
    with daemon(tmp_path) as first:
        mounted.hardlink_to(path)  # holds on to the inode, as a bind mount does
        assert stat.S_IMODE((tmp_path / CONTROL_SOCKET).stat().st_mode) == 0o600
        (killed,) = keepers(first)
        os.kill(killed, signal.SIGKILL)
        eventually(lambda: keepers(first) not in ([], [killed]), True)
        (keeper,) = keepers(first)
        await status_line(path)  # the daemon has finished replacing it
        api = json.loads((tmp_path / "engineapi.pid").read_text())["pid"]
    # It would accept the next request, and fail it for want of a daemon.
    wait_until(lambda: not start_time(api), seconds=30, what="the API process outlives a crash")
    with socket.socket(socket.AF_UNIX) as early:
        early.connect(str(mounted))
        early.sendall(REQUEST)
        async with running(tmp_path):
            assert (await asyncio.to_thread(early.recv, 12)) == b"HTTP/1.1 400"
            assert (await status_line(mounted)).startswith(b"HTTP/1.1 400")
            wait_until(lambda: not start_time(keeper), seconds=30, what="the old keeper stays")


def test_the_keeper_ends_with_the_sockets_file(tmp_path: Path) -> None:
    with daemon(tmp_path) as child:
        (keeper,) = keepers(child)
    (tmp_path / DOCKER_SOCKET).unlink()
    wait_until(lambda: not start_time(keeper), seconds=30, what="the keeper stays")


def listener(path: Path) -> socket.socket:
    path.unlink(missing_ok=True)
    server = socket.socket(socket.AF_UNIX)
    server.bind(str(path))
    return server


def test_the_engines_path_is_redirected_and_given_back(tmp_path: Path) -> None:
    usual, ours = tmp_path / "docker.sock", tmp_path / "swarm" / "docker.sock"
    ours.parent.mkdir()
    redirect = Redirect(usual, ours)
    redirect.apply()
    assert not os.path.lexists(usual), "there is no engine yet"
    with listener(ours):
        for _ in ("start", "restart"):
            with listener(usual):
                engine = usual.stat().st_ino
                redirect.apply()
                redirect.apply()
                assert usual.readlink() == Path("swarm/docker.sock")
                assert (tmp_path / "docker-engine.sock").stat().st_ino == engine
        redirect.undo()
        redirect.undo()
    assert usual.lstat().st_ino == engine
    assert sorted(each.name for each in tmp_path.iterdir()) == ["docker.sock", "swarm"]


def test_the_link_has_the_group_of_its_socket(tmp_path: Path) -> None:
    usual, ours = tmp_path / "docker.sock", tmp_path / "ours.sock"
    groups = (1, 2) if os.geteuid() == 0 else (os.getgid(), *os.getgroups())
    with listener(ours), listener(usual):
        for group in groups:  # first a new link, and then one that an earlier daemon has left
            os.chown(ours, -1, group)
            Redirect(usual, ours).apply()
            assert (usual.is_symlink(), usual.lstat().st_gid) == (True, group)


async def test_each_new_socket_is_redirected_even_in_a_new_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("agent.api.redirect.DELAY", 0.01)
    usual = tmp_path / "engine" / "docker.sock"
    running = asyncio.create_task(Redirect(usual, tmp_path / "ours.sock").run())
    for _ in ("first directory", "second directory"):
        await asyncio.sleep(0.03)  # usually, it finds no directory
        usual.parent.mkdir()
        for _ in ("start", "restart"):
            with listener(usual):
                await until(usual.is_symlink)
                await asyncio.sleep(0.03)  # usually, it waits for an event again
        shutil.rmtree(usual.parent)
    running.cancel()


async def test_a_new_directory_is_noticed_while_the_old_socket_is_still_open(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The kernel does not report the removal of a directory while a file in it is in use."""
    monkeypatch.setattr("agent.api.redirect.DELAY", 0.01)
    usual = tmp_path / "engine" / "docker.sock"
    usual.parent.mkdir()
    running = asyncio.create_task(Redirect(usual, tmp_path / "ours.sock").run())
    with listener(usual):
        await until(usual.is_symlink)
        await asyncio.sleep(0.05)  # usually, it waits for an event again
        shutil.rmtree(usual.parent)
        usual.parent.mkdir()
        with listener(usual):
            await until(usual.is_symlink)
    running.cancel()


async def test_the_group_of_the_daemons_socket_may_use_it_too() -> None:
    """Memory file systems have access control lists everywhere, and /run is one."""
    connect = "import socket, sys; socket.socket(socket.AF_UNIX).connect(sys.argv[1])"
    with tempfile.TemporaryDirectory(dir="/dev/shm") as name:
        folder = Path(name)
        os.chmod(folder, 0o711)  # noqa: PTH101  # in memory
        group = grp.getgrgid(1)
        async with running(folder, socket_group=group.gr_name):
            for gid, code in ((group.gr_gid, 0), (2, 1)):
                process = await asyncio.create_subprocess_exec(
                    *("/usr/bin/python3", "-c", connect, str(folder / DOCKER_SOCKET)),
                    user=65534,
                    group=gid,
                    extra_groups=[],
                    stderr=asyncio.subprocess.DEVNULL,
                )
                assert await process.wait() == code


async def test_the_tls_port_opens_as_soon_as_it_is_free(tmp_path, monkeypatch):
    monkeypatch.setattr(SIDE_JOBS, "_failures", {})  # those of earlier tests
    ca = OperatorCa()
    files = {f"api_{key}": path for key, path in ca.write_server_files(tmp_path)._asdict().items()}
    with socket.create_server(("127.0.0.1", 0)) as other:
        host, port = other.getsockname()
        async with running(tmp_path, api_addr=f"{host}:{port}", **files):
            assert await status_line(tmp_path / DOCKER_SOCKET)
            (problem,) = SIDE_JOBS.problems()
            assert f"{port}: address already in use" in problem.text
            other.close()
            await until(lambda: not SIDE_JOBS.problems())
            reader, writer = await asyncio.open_connection(host, port, ssl=ca.client(ca.issue()))
            with contextlib.closing(writer):
                writer.write(REQUEST)
                assert await reader.readline() == await status_line(tmp_path / DOCKER_SOCKET)
