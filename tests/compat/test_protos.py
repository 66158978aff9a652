"""The directory of ``swarm protos`` loads in the usual tools, and extends the last release's."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest
from support import node_scheduler
from support.lab.releases import LAST, PROJECT

from swarmctl.cli.main import invoke

RULES = {
    "version": "v1",
    "breaking": {
        "use": ["FILE", "FIELD_NO_DELETE_UNLESS_NUMBER_RESERVED"],
        "except": ["FIELD_NO_DELETE"],
        # Compatibility with 0.13: it declares two services and two maps that are no longer used.
        "ignore_only": {
            "FILE_NO_DELETE": ["swarm/api/overswarm/v1/presence.proto"],
            "SERVICE_NO_DELETE": ["swarm/api/overswarm/v1/raft.proto"],
            "MESSAGE_NO_DELETE": [
                "swarm/api/overswarm/v1/raft.proto",
                "swarm/api/overswarm/v1/diagnostics.proto",
                "swarm/api/docker/swarmkit/types.proto",
            ],
        },
    },
}
"""A field may go if its number is reserved."""


def run(*command, **options):
    result = subprocess.run(command, capture_output=True, check=False, **options)
    assert result.returncode == 0, (result.stdout + result.stderr).decode()
    return result.stdout


def definitions(directory):
    return sorted(str(file.relative_to(directory)) for file in directory.rglob("*.proto"))


@pytest.fixture
def protos(tmp_path):
    assert invoke(["protos", str(tmp_path / "protos")]) == 0
    return tmp_path / "protos"


def test_protoc_loads_all_files(protos):
    assert definitions(protos / "swarm/api") == definitions(PROJECT / "proto")
    run(sys.executable, "-m", "grpc_tools.protoc", "-I.", "-oall", *definitions(protos), cwd=protos)


@pytest.mark.release
def test_proto_loader_loads_all_files(tmp_path):
    example = tmp_path / "example"
    node_scheduler.install(example)
    script = """
        const loader = require("@grpc/proto-loader");
        const types = loader.loadSync(process.argv.slice(1), {includeDirs: ["protos"]});
        console.log(...Object.keys(types));
    """
    names = run("node", "-e", script, *definitions(example / "protos"), cwd=example).split()
    assert {b"overswarm.v1.Scheduler", b"docker.swarmkit.v1.Control"} <= set(names)


@pytest.mark.long
def test_buf_finds_no_breaking_change_since_the_last_release(protos, tmp_path):
    archive = run("git", "archive", "--prefix=released/swarm/api/", f"{LAST}:proto", cwd=PROJECT)
    run("tar", "-x", input=archive, cwd=tmp_path)
    programs = run("bash", PROJECT / "deploy/prepare-programs.sh", "buf").decode().strip()
    breaking = (
        Path(programs, "buf"),
        "breaking",
        "protos",
        "--against",
        "released",
        "--config",
        json.dumps(RULES),
    )
    run(*breaking, cwd=tmp_path)

    scheduler = protos / "swarm/api/overswarm/v1/scheduler.proto"
    scheduler.write_text(scheduler.read_text().replace("bool atomic", "bool renamed"))
    with pytest.raises(AssertionError, match='"atomic" to "renamed"'):
        run(*breaking, cwd=tmp_path)
