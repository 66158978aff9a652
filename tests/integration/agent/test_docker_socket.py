"""The API process starts for its first client."""

from __future__ import annotations

import asyncio
import contextlib
import grp
import os
import stat
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from agent.api.docker import DockerSocket
from swarm.contract import DOCKER_SOCKET

pytestmark = pytest.mark.slow


@contextlib.asynccontextmanager
async def running(socket: DockerSocket) -> AsyncIterator[None]:
    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        task = group.create_task(socket.run())
        yield
        task.cancel()


async def test_the_first_client_starts_the_process(tmp_path: Path) -> None:
    socket = DockerSocket(tmp_path, tmp_path / "swarm.sock", [], log_level="info")
    path = tmp_path / DOCKER_SOCKET
    async with running(socket):
        while not path.exists():  # noqa: ASYNC110  # nothing tells
            await asyncio.sleep(0)
        assert stat.S_IMODE(path.stat().st_mode) == 0o660
        assert not (tmp_path / "engineapi.pid").exists()
        reader, writer = await asyncio.open_unix_connection(path)
        writer.write(b"GET /v9.9/info HTTP/1.1\r\nHost: x\r\n\r\n")
        assert (await reader.readline()).startswith(b"HTTP/1.1 400")
        writer.close()
        assert (tmp_path / "engineapi.pid").exists()
    assert not path.exists()


async def test_the_daemon_goes_on_without_a_socket(tmp_path: Path) -> None:
    folder = tmp_path / ("x" * 100)
    await DockerSocket(folder, folder / "swarm.sock", [], log_level="info").run()


async def test_the_group_of_the_daemons_socket_may_use_it_too() -> None:
    """Memory file systems have access control lists everywhere, and /run is one."""
    connect = "import socket, sys; socket.socket(socket.AF_UNIX).connect(sys.argv[1])"
    with tempfile.TemporaryDirectory(dir="/dev/shm") as name:
        folder = Path(name)
        os.chmod(folder, 0o711)  # noqa: PTH101  # in memory
        group = grp.getgrgid(1)
        socket = DockerSocket(
            folder, folder / "swarm.sock", [], log_level="info", group=group.gr_name
        )
        async with running(socket):
            while not (folder / DOCKER_SOCKET).exists():  # noqa: ASYNC110  # nothing tells
                await asyncio.sleep(0)
            for gid, code in ((group.gr_gid, 0), (2, 1)):
                process = await asyncio.create_subprocess_exec(
                    *("/usr/bin/python3", "-c", connect, str(folder / DOCKER_SOCKET)),
                    user=65534,
                    group=gid,
                    extra_groups=[],
                    stderr=asyncio.subprocess.DEVNULL,
                )
                assert await process.wait() == code
