"""Converts stack files to specs by running ``docker stack deploy`` against a recording server.

The files are thus merged, interpolated and validated exactly as in a real deployment, with any
version of the docker command.
"""

from __future__ import annotations

import json
import re
import socketserver
import subprocess
import tempfile
import threading
from collections import defaultdict
from collections.abc import Mapping, Sequence
from http.server import BaseHTTPRequestHandler
from typing import Any, Final
from urllib.parse import parse_qs, unquote, urlsplit

from swarm.api.docker.swarmkit.specs_pb2 import NetworkSpec, ServiceSpec
from swarm.docker.convert import from_json
from swarm.errors import HostError, InvalidArgumentError
from swarmctl.warnings.policy import Specs

TIMEOUT: Final = 60.0
"""Timeout for the docker command, in seconds."""

_API_VERSION: Final = "1.44"
_POLL: Final = 0.02  # seconds between the server's checks for shutdown
_MANAGER: Final = {"Swarm": {"LocalNodeState": "active", "ControlAvailable": True}}


def read_stack(
    docker: str, arguments: Sequence[str], env: Mapping[str, str], **options: Any
) -> Specs:
    """Return the specs that ``docker stack deploy ARGUMENTS`` would create in an empty swarm.

    ``env`` and ``options`` are for ``subprocess.run``.

    Raises:
        InvalidArgumentError: the docker command refuses the arguments or the files.
        HostError: the command does not finish in time.
    """
    with tempfile.TemporaryDirectory() as directory, _Recorder(f"{directory}/api") as recorder:
        thread = threading.Thread(target=recorder.serve_forever, args=(_POLL,))
        thread.start()
        try:
            done = subprocess.run(
                [docker, "stack", "deploy", "--resolve-image=never", *arguments],
                env={**env, "DOCKER_HOST": f"unix://{directory}/api"},
                capture_output=True,
                timeout=TIMEOUT,
                check=False,
                **options,
            )
        except subprocess.TimeoutExpired as error:
            raise HostError(
                f"the docker command has not read the stack files within {TIMEOUT:.0f} seconds"
            ) from error
        finally:
            recorder.shutdown()
            thread.join()
    if done.returncode:
        lines = done.stderr.decode(errors="replace").splitlines()
        reasons = " ".join(line for line in lines if line and "--detach" not in line)
        raise InvalidArgumentError(f"the docker command cannot read the stack: {reasons[-500:]}")
    networks = map(_network, recorder.created["networks"])
    files = {}
    for kind in ("config", "secret"):
        for body in recorder.created[f"{kind}s"]:
            files[kind, body["Name"]] = body.get("Labels") or {}
    return Specs(
        (from_json(ServiceSpec, body) for body in recorder.created["services"]),
        {network.annotations.name: network for network in networks},
        unknown=recorder.external,
        files=files,
    )


def _network(body: Mapping[str, Any]) -> NetworkSpec:
    """Convert a network create request to a spec with only the fields that the checks use."""
    driver = {"Name": body.get("Driver"), "Options": body.get("Options")}
    parts = {key: body.get(key) for key in ("Name", "Labels", "Attachable")}
    return from_json(NetworkSpec, parts | {"DriverConfiguration": driver})


class _Recorder(socketserver.UnixStreamServer):
    """A fake Docker API that records create requests.

    It simulates an empty swarm in which every external network, secret and config exists.
    """

    def __init__(self, path: str) -> None:
        super().__init__(path, _Handler)
        self.created: dict[str, list[Any]] = defaultdict(list)
        self.external: list[str] = []

    def respond(self, method: str, target: str, body: bytes) -> tuple[int, object]:
        url = urlsplit(target)
        kind, _, name = re.sub(r"^/(v[\d.]+/)?", "", unquote(url.path)).partition("/")
        if method == "POST" and name == "create":
            self.created[kind].append(json.loads(body))
            return 201, {"ID": "dry-run"}
        if kind in {"_ping", "info"}:
            return 200, _MANAGER
        if kind == "networks" and name:
            self.external.append(name)
            return 200, {"Name": name, "Scope": "swarm"}
        if name:
            return 404, {"message": f"{name} not found"}
        filters = json.loads(parse_qs(url.query).get("filters", ["{}"])[0])
        return 200, [{"ID": wanted, "Spec": {"Name": wanted}} for wanted in filters.get("name", ())]


class _Handler(BaseHTTPRequestHandler):
    server: _Recorder
    timeout = TIMEOUT

    def do_GET(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        status, value = self.server.respond(self.command, self.path, body)
        data = json.dumps(value).encode()
        self.send_response(status)
        self.send_header("Api-Version", _API_VERSION)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(data)))
        self.send_header("Connection", "close")
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(data)

    do_HEAD = do_POST = do_GET  # noqa: N815

    def log_message(self, *_: Any) -> None:
        """Suppress the request log."""
