"""Docker Compose with networks of the swarm, as its users type it."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from support.docker.docker_clients import DockerLab
from support.waiting import eventually

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long]

FILE = """
version: "3.7"
services:
  web:
    image: busybox
    command: httpd -f -p 80 -h /www
    init: true
    networks:
      blue:
        aliases: [www]
      green: {}
  db:
    image: busybox
    command: httpd -f -p 80 -h /www
    init: true
    networks: [default, green]
  client:
    image: busybox
    command: sleep 1000
    init: true
    depends_on: [web]
    networks: [blue, default]
networks:
  blue:
    external: true
  green:
    external: true
"""
PAGE = "hello from docker"


def test_a_project_on_external_networks(docker_cluster: DockerLab, tmp_path: Path) -> None:
    lab = docker_cluster
    if shutil.which("docker-compose") is None:
        pytest.fail("install Docker Compose: deploy/packages.sh compose")
    file = tmp_path / "compose.yml"
    file.write_text(FILE)

    def compose(*words: str) -> str:
        command = ("docker-compose", "-p", "shop", "-f", str(file), *words)
        result = lab.lab.run("w1", *command, timeout=120)
        assert result.returncode == 0, f"{' '.join(words)}: {result.stderr}"
        return result.stdout.strip()

    def page(lab: DockerLab, network: str, name: str) -> str:
        """Fetch a page on another host, whose node first has to learn the network's endpoints."""
        run = ("docker", "run", "--rm", "--network", network, "busybox")
        fetch = (*run, "wget", "-qO-", f"http://{name}/")
        return eventually(lambda: lab.lab.run("m1", *fetch).stdout, bool).strip()

    for network in ("blue", "green"):
        lab.docker("m1", "network", "create", "-d", "overlay", "--attachable", network)
    compose("up", "-d")
    for service, name in (("client", "www"), ("client", "db"), ("web", "db")):
        assert compose("exec", "-T", service, "wget", "-qO-", f"http://{name}/") == PAGE
    for network, name in (("blue", "web"), ("blue", "www"), ("green", "db"), ("green", "web")):
        assert page(lab, network, name) == PAGE
    containers = lab.docker("w1", "ps", "-q", "--no-trunc")
    for before in ("up", "stop"):
        compose(before, *(("-d",) if before == "up" else ("-t", "1")))
        compose("up", "-d")
        assert lab.docker("w1", "ps", "-q", "--no-trunc") == containers, "nothing has changed"
    compose("restart", "-t", "1", "web")
    assert page(lab, "blue", "www") == PAGE
    compose("down", "-t", "1")
    assert lab.docker("w1", "ps", "-aq") == ""
    lab.docker("m1", "network", "rm", "blue", "green")


@pytest.mark.parametrize("on_engine", [False, True], ids=["swarm", "engine"])
def test_a_project_joins_a_network_of_its_name_only_if_it_is_external(
    docker_cluster: DockerLab, tmp_path: Path, on_engine: bool
) -> None:
    lab = docker_cluster
    project = f"namesake{on_engine:d}"
    network = f"{project}_default"
    file = tmp_path / "compose.yml"
    socket = [f"DOCKER_HOST=unix://{lab.engines['w1'].socket}"] if on_engine else []

    def compose(settings: str, *words: str):
        service = "{image: busybox, command: sleep 1000, stop_signal: KILL}"
        file.write_text(f"services: {{db: {service}}}\nnetworks: {{default: {{{settings}}}}}")
        command = ("env", *socket, "docker-compose", "-p", project, "-f", str(file), *words)
        return lab.lab.run("w1", *command, timeout=120)

    def running_on(name: str) -> str:
        return lab.docker("w1", "ps", "-q", "--filter", f"network={name}")

    lab.docker("m1", "network", "create", "-d", "overlay", "--attachable", network)
    assert "already exists in the swarm: give yours" in compose("", "up", "-d").stderr
    assert not running_on(network)
    external = f"name: {network}, external: true"
    for settings, name in ((external, network), ("name: apart", "apart")):
        result = compose(settings, "up", "-d")
        assert running_on(name), result.stderr
        assert compose(settings, "down").returncode == 0
    lab.docker("m1", "network", "rm", network)
