"""A container's files through ``swarm compose stop``, ``start`` and ``restart``."""

from __future__ import annotations

import pytest
from support.docker.shell import Shell
from support.waiting import eventually

from agent.tasks.kept_files import REPOSITORY

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long]

PROJECT = """
name: kept
services:
  app:
    image: busybox
    pull_policy: never
    init: true
    restart: always
    command: sh -c "test ! -e /flags/refuse && exec httpd -f"
    environment: {PASSWORD: variable-value}
    secrets: [key]
    volumes: ["flags:/flags"]
    deploy:
      mode: global
      update_config: {monitor: 100ms, parallelism: 0}
      restart_policy: {delay: 100ms}
volumes: {flags: {}}
secrets: {key: {environment: KEY}}
"""
HOSTS = "m1", "w1"


class Project:
    """A project with one replica on each host."""

    def __init__(self, hosts, directory):
        self.sh = Shell(hosts, directory)
        self._lab = hosts.lab
        (directory / "compose.yaml").write_text(PROJECT)
        (directory / ".env").write_text("KEY=secret-value\n")
        self.sh("swarm deploy")

    def docker(self, host, *words):
        result = self._lab.run(host, "docker", *words)
        assert result.returncode == 0, result.stderr
        return result.stdout.strip()

    def container(self, host):
        return eventually(lambda: self.docker(host, "ps", "-q", "--filter=name=kept_app"), bool)

    def inside(self, host, script):
        return self.docker(host, "exec", self.container(host), "sh", "-c", script)

    def image(self, host):
        return self.docker(host, "inspect", "-f", "{{.Image}}", self.container(host))

    def remove(self):
        self.sh("swarm compose down")
        words = "images", "-aq", "--filter=label=overswarm.kept-files"
        eventually(lambda: [self.docker(host, *words) for host in HOSTS], lambda ids: not any(ids))
        assert REPOSITORY not in self.docker("w1", "images")


@pytest.fixture
def project(docker_cluster, tmp_path):
    return Project(docker_cluster, tmp_path)


def test_each_replica_keeps_its_files_until_it_crashes(project):
    for host in HOSTS:
        project.inside(host, f"echo {host} >/own; chown 12:34 /own; chmod 4751 /own; rm /www/*")
    project.sh("swarm compose stop && swarm compose start")
    for host in HOSTS:
        project.inside(host, "echo again >>/own")
    project.sh("swarm compose restart")
    script = "cat /own /run/secrets/key; echo; stat -c %u:%g:%a /own; ls /www; echo $PASSWORD"
    for host in HOSTS:
        expected = [host, "again", "secret-value", "12:34:4751", "variable-value"]
        assert project.inside(host, script).split() == expected

    image = project.image("w1")
    assert "variable-value" not in project.docker("w1", "inspect", "-f", "{{.Config}}", image)
    alone = "run", "--rm", "--network=none", image, "sh", "-c", "cat /run/secrets/key; cat /own"
    assert project.docker("w1", *alone).split() == ["w1", "again"]

    crashed = project.container("w1")
    project.docker("w1", "kill", crashed)
    eventually(lambda: project.container("w1"), lambda new: new != crashed)
    assert project.inside("w1", "cat /own || echo new") == "new"
    project.remove()


@pytest.mark.release
def test_files_outlast_failed_starts_and_a_merge_of_their_layers(project):
    project.inside("w1", "touch /own /flags/refuse; rm /www/*")
    project.sh("swarm compose stop")
    project.sh("swarm compose start --wait-timeout 3", status=1)
    options = "--rm", "--network=none", "--volume=kept_flags:/flags"
    project.docker("w1", "run", *options, "busybox", "sh", "-c", "rm /flags/refuse")
    project.sh("swarm deploy")
    layers = []
    for _ in range(3):
        project.inside("w1", "echo x >>/count; head -c 40000000 /dev/urandom >/large")
        project.sh("swarm compose restart")
        words = "inspect", "-f", "{{len .RootFS.Layers}}", project.image("w1")
        layers.append(int(project.docker("w1", *words)))
    assert 1 in layers
    project.sh("swarm compose restart")
    script = "cat /count; ls /own; ls /www; echo $PASSWORD"
    assert project.inside("w1", script).split() == [*"xxx", "/own", "variable-value"]

    project.sh("swarm compose stop")
    project.docker("w1", "container", "prune", "--force")
    assert "its files were not kept" in project.sh("swarm compose start")
    project.remove()
