"""The daemon's options for the Docker API."""

from __future__ import annotations

from pathlib import Path

import pytest
from structlog.testing import capture_logs
from support.docker.operator_ca import OperatorCa

from agent.api.docker import DockerSocket
from agent.config import Options
from agent.diagnostics.tls_port import tls_problems
from agent.keeper.keeper import SocketKeeper

TLS = dict.fromkeys(("api_tlscacert", "api_tlscert", "api_tlskey"), Path("/a.pem"))


@pytest.mark.parametrize(
    ("settings", "events"),
    [
        ({"api_name": ("swarm.example",)}, ["api.name.ignored"]),
        ({"api_name": ("swarm.example",), "api_addr": "127.0.0.1:2376"}, []),
        ({}, []),
        (TLS, ["api.tls.ignored"]),
        (TLS | {"api_name": ("a.example",), "api_addr": "127.0.0.1:2376"}, ["api.name.ignored"]),
    ],
)
def test_an_option_without_an_effect_gets_a_warning(tmp_path, settings, events):
    with capture_logs() as logs:
        DockerSocket(Options(run_dir=tmp_path, **settings), SocketKeeper(tmp_path))
    assert [entry["event"] for entry in logs] == events


async def test_an_expired_certificate_and_a_missing_file_are_problems(tmp_path):
    authority = OperatorCa()
    files = authority.write_server_files(tmp_path)
    options = Options(api_addr="127.0.0.1:2376", **dict(zip(TLS, files, strict=True)))
    assert await tls_problems(options) == ()
    for path, content in zip(files[1:], authority.issue(purpose="server", days=-1), strict=True):
        path.write_bytes(content)
    assert "cert.pem is valid only from" in str(*await tls_problems(options))
    files.tlskey.unlink()
    assert f"cannot read {files.tlskey}" in str(*await tls_problems(options))
