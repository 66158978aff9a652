"""The command line of ``python -m manager.migrate``."""

import io
import sys
import zlib

import pytest
from support.docker import docker_files as files

from manager.migrate.__main__ import main
from swarm.api.overswarm.v1.backup_pb2 import ClusterState


@pytest.mark.parametrize("flag", ["--state", "--output=state"])
def test_the_state_follows_the_report(flag, tmp_path, monkeypatch, capsysbinary):
    log = files.Log()
    log.member(1, "m1")
    files.write(tmp_path, log, snapshots={1: files.snapshot_file(1, files.basics())})
    monkeypatch.setattr(sys, "argv", ["migrate", flag, str(tmp_path)])
    monkeypatch.setattr(sys, "stdin", io.StringIO())
    assert main() == 0
    _, _, state = capsysbinary.readouterr().out.partition(b"\n")
    assert ClusterState.FromString(zlib.decompress(state)).node_id == "m1"
