"""Containers of ``swarm process run`` may do nothing that those of ``docker run`` may not."""

from __future__ import annotations

import json
import shlex
import socket
import subprocess
from pathlib import Path

import pytest
from support.docker.docker_clients import DockerLab
from support.lab import confinement_probe
from support.lab.labs import clean_lab
from support.lab.releases import V0_3, Release, upgrade
from support.waiting import eventually

from swarm.linux import libc
from swarm.util.files import legacy_memory_dir, memory_dir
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
def old_host(tmp_path, volumes):
    """A lab with the last release, and an engine that sees the volumes."""
    require_engine()
    release = Release.extract(V0_3, tmp_path / "release")
    with clean_lab("conf") as lab:
        with release.daemons():
            lab.build(["m1"])
        engines = start_engines(lab, ["m1"])
        try:
            lab.form(["m1"])
            yield lab
        finally:
            destroy_engines(engines.values())


def test_an_upgrade_confines_containers_as_docker_does(old_host, volumes, disk) -> None:
    lab = old_host

    def swarm(*words: str) -> str:
        result = lab.run("m1", "swarm", *words)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def docker(*words: str, stdin: str | None = None) -> str:
        return DockerLab(lab).docker("m1", *words, stdin=stdin)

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

    def findings() -> list[dict[str, str]]:
        checks = json.loads(lab.run("m1", "swarm", "doctor", "--format=json").stdout)
        return [check for check in checks[0]["Checks"] if check["Name"] == "confinement"]

    def secret() -> str:
        return lab.run("m1", "swarm", "service", "exec", "db", "cat", "/run/secrets/key").stdout

    faults = beyond_docker(swarm("process", "run", "--rm", *volumes, "--", *probe))
    assert {"read device /dev/disk", "write device /dev/disk", "write /ro/sub mount"} <= faults
    swarm("process", "run", "-d", "--name=box", "--", "sleep", "1000")
    swarm("service", "create", "--name=plain", "--", "sleep", "1000")
    docker("secret", "create", "key", "-", stdin="hush")
    docker(
        "service", "create", "-d", "--no-resolve-image", "--name=db", "--stop-signal=KILL",
        "--secret=source=key,uid=1000", IMAGE, "sleep", "1000",
    )  # fmt: skip
    eventually(secret, "hush")
    containers = docker("ps", "-q")

    upgrade(lab, "m1")
    lab.await_ready("m1", 1)
    for options in ((), ("--read-only",)):
        report = swarm("process", "run", "--rm", *volumes, *options, "--", *probe)
        assert beyond_docker(report, *options) == set(), options
    swarm("process", "run", "-d", "--name=new", *volumes, "--", "sleep", "1000")
    report = swarm("process", "exec", "new", *probe)
    assert beyond_docker(report) == set()
    assert f"socket {1 << 32 | socket.AF_VSOCK}" not in json.loads(report)["permitted"]

    box, plain = findings()
    assert "container box on m1" in box["Text"]
    assert "container plain.1." in plain["Text"]
    swarm(*shlex.split(box["Fix"].split("'")[1])[1:])
    swarm(*shlex.split(plain["Fix"])[1:])
    eventually(findings, [])

    old, new = (place(lab.state.run_dir("m1")) for place in (legacy_memory_dir, memory_dir))
    assert (secret(), docker("ps", "-q")) == ("hush", containers)
    assert [path.read_text() for path in old.glob("*/*")] == ["hush"]
    docker("service", "update", "-d", "--no-resolve-image", "--force", "db")
    eventually(lambda: docker("ps", "-q"), lambda running: running not in {"", containers})
    eventually(secret, "hush")
    assert [path.read_text() for path in new.glob("*/*")] == ["hush"]
    docker("service", "rm", "db")
    eventually(lambda: [*old.iterdir(), *new.iterdir()], [])
