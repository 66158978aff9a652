"""The daemon's options for the Docker API."""

from __future__ import annotations

from pathlib import Path

import pytest
from structlog.testing import capture_logs

from agent.api.docker import DockerSocket
from agent.config import Options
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
