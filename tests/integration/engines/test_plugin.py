"""The HTTP server that dockerd calls."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import aiohttp

from agent.engines import plugin
from swarm.errors import ConflictError


async def test_answers_and_refusals(tmp_path: Path) -> None:
    async def activate(_: Mapping[str, Any]) -> Mapping[str, Any]:
        return {"Implements": ["NetworkDriver"]}

    async def refuse(request: Mapping[str, Any]) -> Mapping[str, Any]:
        raise ConflictError(f"{request['Address']} is in use")

    path = plugin.socket_path(tmp_path)
    calls = {"Plugin.Activate": activate, "IpamDriver.RequestAddress": refuse}
    server = asyncio.create_task(plugin.serve(plugin.bind(path), calls))
    connector = aiohttp.UnixConnector(str(path))
    async with aiohttp.ClientSession("http://plugin", connector=connector) as client:

        async def call(name: str, body: str = "") -> tuple[int, str]:
            async with client.post(f"/{name}", data=body) as response:
                return response.status, await response.text()

        assert json.loads((await call("Plugin.Activate"))[1]) == {"Implements": ["NetworkDriver"]}
        status, text = await call("IpamDriver.RequestAddress", '{"Address": "10.0.1.2"}')
        assert status == 200
        # The network driver reads Err, and the IPAM driver Error.
        assert json.loads(text) == dict.fromkeys(("Err", "Error"), "overswarm: 10.0.1.2 is in use")
        assert (await call("IpamDriver.RequestAddress", "[]"))[0] == 400
        assert (await call("IpamDriver.RequestAddress", "{"))[0] == 400
        assert (await call("NetworkDriver.Join"))[0] == 404
    assert path.stat().st_mode & 0o777 == 0o600
    server.cancel()
    await asyncio.wait([server])


def test_systemd_holds_the_socket(tmp_path: Path) -> None:
    """The agent gets it as file descriptor 3, like this child process."""
    path = tmp_path / "overswarm.sock"
    script = (
        "import os; from pathlib import Path; from agent.engines import plugin; "
        "os.environ['LISTEN_PID'] = str(os.getpid()); "
        f"print(plugin.inherited(Path({str(path)!r})) is not None, plugin.inherited(Path('/x')))"
    )
    with plugin.bind(path) as sock:
        command = f'exec {sys.executable} -c "$0" 3<&{sock.fileno()}'
        shown = subprocess.run(
            ["bash", "-c", command, script], env={**os.environ, "LISTEN_FDS": "1"},
            pass_fds=(sock.fileno(),), capture_output=True, text=True, check=True, timeout=30,
        )  # fmt: skip
    assert shown.stdout.split() == ["True", "None"]
