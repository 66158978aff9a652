from __future__ import annotations

import socket
from pathlib import Path

import pytest

from agent.engines import detect


def test_only_sockets_count_and_docker_comes_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    docker, podman = tmp_path / "docker.sock", tmp_path / "podman.sock"
    monkeypatch.setattr(detect, "SOCKETS", (docker, podman))
    docker.touch()
    assert detect.find_engine() is None
    with socket.socket(socket.AF_UNIX) as second:
        second.bind(str(podman))
        assert detect.find_engine() == podman
        docker.unlink()
        with socket.socket(socket.AF_UNIX) as first:
            first.bind(str(docker))
            assert detect.find_engine() == docker
            assert detect.find_engine(podman) == podman
            assert detect.find_engine(tmp_path / "other.sock") is None
