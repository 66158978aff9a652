"""Every supported release of Compose gives the same specs.

2.24.7 and 2.25.0 are not packaged. 2.26.0 prints what they do if it gets other options.
"""

import os
import subprocess
from pathlib import Path

import pytest

from swarmctl.cli.deploy.compose import Compose
from swarmctl.cli.deploy.selection import Selection
from swarmctl.deploy.translate import translate

pytestmark = [pytest.mark.long, pytest.mark.release]

PROJECT = """
services:
  web:
    image: web
    command: sh -c "echo 'a b'"
    env_file: [web.env, {path: absent.env, required: false}]
    environment: [OWN=file, COUNT=1]
    labels: [team=a]
    sysctls: {net.core.somaxconn: 1024}
    dns: 10.0.0.53
    tmpfs: /run
    extra_hosts: {db: 10.0.0.9}
    mem_limit: 1.5g
    shm_size: 8m
    ulimits: {nofile: {soft: 1, hard: 2}, nproc: 5}
    healthcheck: {test: exit 0, interval: 90s}
    ports: ["127.0.0.1:8080:80", 90]
    secrets: [token]
    volumes:
      - data:/data
      - /srv/created:/created
      - {type: bind, source: /mnt/disk, target: /disk, bind: {create_host_path: false}}
    deploy: {resources: {reservations: {memory: 10M, cpus: "0.5"}}}
  debug: {image: debug, profiles: [debug], networks: [absent]}
volumes: {data: {labels: [backup=daily]}}
networks: {absent: {external: true}}
secrets: {token: {file: web.env}}
"""
OPTIONS = {
    "2.26.0": "",
    "2.25.0": '[[ $* == *--no-interpolate* ]] || set -- "${@/--format=json/--format=yaml}"',
    # It also interpolates, which the probes for variables need.
    "2.24.7": (
        '[[ $* == *--format=json* && $* != *--env-file=*.env* ]] && set -- "$@" --no-interpolate'
    ),
}


@pytest.fixture(scope="module")
def old_compose():
    script = Path(__file__).parents[3] / "deploy/prepare-programs.sh"
    done = subprocess.run(["bash", script, "old-compose"], stdout=subprocess.PIPE, check=True)
    return f"{done.stdout.decode().strip()}/docker-compose"


@pytest.mark.parametrize("release", OPTIONS)
def test_the_specs_are_the_same(release, old_compose, cluster, tmp_path, monkeypatch):
    (tmp_path / "compose.yaml").write_text(PROJECT)
    (tmp_path / "web.env").write_text("OWN=other\nHOME=/app\nQUOTED='a $b'\nlog.level=info\n")
    selection = Selection(files=[str(tmp_path / "compose.yaml")], project_name="shop")

    def specs():
        stack = translate(Compose(selection, "unix:///absent").read(), cluster)
        assert stack.report.errors == []
        return [service.spec for service in stack.services.values()]

    (expected,) = specs()
    creates = [mount.bind_options.create_mountpoint for mount in expected.task.container.mounts]
    assert creates.count(True) == 1
    programs = tmp_path / "bin"
    programs.mkdir()
    (programs / "docker").write_text("#!/bin/sh\nexit 1\n")
    wrapper = f'#!/bin/bash\n{OPTIONS[release]}\nexec {old_compose} "$@"\n'
    (programs / "docker-compose").write_text(wrapper)
    for program in programs.iterdir():
        program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{programs}:{os.environ['PATH']}")
    assert specs() == [expected]
