"""Containers of ``swarm process run`` may do nothing that those of ``docker run`` may not."""

from __future__ import annotations

import json
import socket
import subprocess
from pathlib import Path

import pytest
from support.docker.docker_clients import DockerLab
from support.lab import confinement_probe
from support.lab.labs import clean_lab

from swarm.linux import libc
from swarmctl.lab.engine import destroy_engines, require_engine, start_engines
from swarmctl.lab.hosts import unmount_below
from swarmctl.lab.image import IMAGE

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long, pytest.mark.release]

PROGRAMS = [f"-v{path}:{path}:ro" for path in ("/usr", "/lib", "/lib64") if Path(path).exists()]
NEWLY_FORBIDDEN = {f"socket {socket.AF_ALG}", "read /proc/interrupts"}
"""By Docker's newest defaults, which the installed engine may not have yet."""


@pytest.fixture
def disk(tmp_path):
    """The number of a scratch block device."""
    (tmp_path / "disk").write_bytes(bytes(1 << 20))
    device = subprocess.check_output(["losetup", "-f", "--show", tmp_path / "disk"], text=True)
    yield Path(device.strip()).stat().st_rdev
    subprocess.run(["losetup", "-d", device.strip()], check=True)


@pytest.fixture
def volumes(tmp_path):
    """Options that mount a tree of file systems in several ways."""
    tree = tmp_path / "tree"
    for name in ("sub mount/covered", "sub mount", "sub mount/deeper", "open", "locked"):
        (tree / name).mkdir(parents=True, exist_ok=True)
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "none", tree / name], check=True)
        (tree / name / "program").touch(mode=0o755)
    (tree / "file").touch()
    libc.mount(str(tree / "open/program"), str(tree / "file"), flags=libc.MS_BIND)
    subprocess.run(["mount", "-o", "remount,bind,ro,noexec", tree / "locked"], check=True)
    yield [f"-v{tree}{rest}" for rest in (":/ro:ro", "/open:/ro/open", ":/rw", "/locked:/locked")]
    unmount_below(tree)
    unmount_below(tree)  # the covered one


@pytest.fixture
def lab(volumes):
    """A lab with an engine that sees the volumes."""
    require_engine()
    with clean_lab("conf") as lab:
        lab.build(["m1"])
        engines = start_engines(lab, ["m1"])
        try:
            lab.form(["m1"])
            yield lab
        finally:
            destroy_engines(engines.values())


def test_containers_are_confined_as_docker_confines_them(lab, volumes, disk) -> None:
    def swarm(*words: str) -> str:
        result = lab.run("m1", "swarm", *words)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def docker(*words: str) -> str:
        return DockerLab(lab).docker("m1", *words)

    namespaces = lab.run("m1", "sh", "-c", "readlink /proc/self/ns/*").stdout.split()
    source = Path(confinement_probe.__file__).read_text()
    probe = ("/usr/bin/python3", "-c", source, str(disk), *namespaces)

    def beyond_docker(report: str, *options: str) -> set[str]:
        ours = json.loads(report)
        flags = ("--rm", "--network=none", *PROGRAMS, *volumes, *options)
        theirs = json.loads(docker("run", *flags, IMAGE, *probe))
        needed = {"write /ro/open", "write /rw/sub mount", "read /ro/sub mount/deeper/program"}
        assert {*needed, f"socket {socket.AF_INET}"} <= set(ours["permitted"])
        higher = {name for name, limit in ours["limits"].items() if limit > theirs["limits"][name]}
        return higher | set(ours["permitted"]) - (set(theirs["permitted"]) - NEWLY_FORBIDDEN)

    for options in ((), ("--read-only",)):
        report = swarm("process", "run", "--rm", *volumes, *options, "--", *probe)
        assert beyond_docker(report, *options) == set(), options
    swarm("process", "run", "-d", "--name=new", *volumes, "--", "sleep", "1000")
    report = swarm("process", "exec", "new", *probe)
    assert beyond_docker(report) == set()
    assert f"socket {1 << 32 | socket.AF_VSOCK}" not in json.loads(report)["permitted"]
