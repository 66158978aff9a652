"""The same files give the same deployment, whichever Compose and checkout they come from."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path

import pytest
from support.docker.buildx import install_buildx
from support.docker.image_stores import docker, engine_with
from support.docker.mixed import engine_lab
from support.lab.releases import PROJECT, V0_12, Release

from swarmctl.lab.image import IMAGE

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long, pytest.mark.release]

FILES = {
    "compose.yaml": """
name: shop
services:
  web:
    build: .
    command: sleep 1000
    stop_signal: KILL
    deploy: {update_config: {monitor: 100ms}}
""",
    "Dockerfile": f"FROM {IMAGE}\nCOPY site /site\nRUN cat /proc/uptime >/built\nLABEL own=1\n",
    "site/index.html": "hello\n",
}


def checkout(directory: Path, *, owner: int, time: int) -> Path:
    for name, text in FILES.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    for path in directory.rglob("*"):
        os.chown(path, owner, owner)
        os.utime(path, (time, time))
    return directory


def with_old_compose(directory: Path) -> str:
    fetch = ["bash", PROJECT / "deploy/prepare-programs.sh", "old-compose"]
    programs = subprocess.run(fetch, stdout=subprocess.PIPE, text=True, check=True).stdout.strip()
    install_buildx(directory)
    (directory / "cli-plugins/docker-compose").symlink_to(f"{programs}/docker-compose")
    return str(directory)


@pytest.mark.timeout(600)
@pytest.mark.parametrize("store", ["containerd", "overlay2"])
def test_only_changed_files_restart_a_built_service(store, tmp_path, monkeypatch):
    first = checkout(tmp_path / "shop", owner=0, time=1_600_000_000)
    second = checkout(tmp_path / "else where/copy", owner=1000, time=1_700_000_000)
    configs = {first: install_buildx(tmp_path / "new"), second: with_old_compose(tmp_path / "old")}

    def swarm(directory, *words):
        command = ("env", "-C", str(directory), f"DOCKER_CONFIG={configs[directory]}", "swarm")
        done = lab.run("m1", *command, *words, timeout=240)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def running():
        return swarm(first, "service", "ps", "-q", "--filter=desired-state=running", "shop_web")

    def deploy(directory):
        swarm(directory, "deploy")
        return running()

    def labels():
        return json.loads(docker(lab, "m1", "image", "inspect", "shop-web"))[0]["Config"]["Labels"]

    with engine_lab("two") as lab:
        lab.build(["m1"])
        with engine_with(lab, "m1", store):
            lab.form(["m1"])
            monkeypatch.setenv("DOCKER_CONFIG", configs[first])
            release = Release.extract(V0_12, tmp_path / "release")
            release.swarm(lab, "m1", "deploy", "--file", str(first / "compose.yaml"))
            task = running()
            assert deploy(first) == task
            first_labels = labels()
            plan = swarm(first, "deploy", "--dry-run")
            assert swarm(second, "deploy", "--dry-run") == plan
            assert deploy(second) == task
            assert labels() != first_labels
            assert deploy(first) == task

            (second / "site/index.html").write_text("changed\n")
            assert deploy(second) != task
            page = swarm(second, "service", "exec", "shop_web", "cat", "/site/index.html")
            assert page == "changed\n"
            task = deploy(second)
            (first / "site/index.html").write_text("changed\n")
            assert deploy(first) == task

            (first / "site/index.html").chmod(0o664)  # as in a checkout with umask 002
            assert deploy(first) != task
