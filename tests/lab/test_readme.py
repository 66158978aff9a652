"""The examples of the README work as written, without switching Docker's socket."""

from __future__ import annotations

import re
import subprocess
from contextlib import ExitStack, contextmanager

import pytest
from support.docker.docker_clients import docker_lab
from support.docker.readme import HOSTS, README, Reader
from support.lab.cluster import Cluster
from support.manual import example
from support.ssh.labs import LOGIN, Office
from support.ssh.machines import SOCKET_GROUP
from support.waiting import eventually

from swarm.contract import SWARM_HOST

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(600)]

OVERRIDE = """
services:
  web:
    healthcheck: {interval: 1s}
    deploy: {update_config: {monitor: 1s}}
  cache:
    image: busybox
    pull_policy: never
    command: httpd -f -p 6379
    deploy: {update_config: {monitor: 1s}}
"""
"""Replaces Redis, which the lab cannot pull, and shortens the waits of each deployment."""


class Laptop:
    """Runs the README's shell examples in the project's directory, on a host without an engine."""

    def __init__(self, reader, user):
        self._reader, self._user = reader, user
        del user.variables[SWARM_HOST]
        self._set_up = example("readme-laptop").replace(f"root@{HOSTS['m1']}", f"{LOGIN}@m1")
        user.write("shop/compose.yaml", example("readme-project"))
        user.write("shop/compose.override.yaml", OVERRIDE)

    def follow(self, commands):
        """Run each line of an example, check it against its comment, and return all output."""
        output = ""
        for line in commands.splitlines():
            command, _, comment = self._reader.fill_in(line).partition(" # ")
            error = re.fullmatch(r'fails: "(.*)"', comment)
            result = self._user.run(f"{self._set_up}cd shop\n{command}", status=1 if error else 0)
            if error:
                assert error[1] in result.stderr
            if command.startswith("curl"):
                assert result.stdout == f"{comment}\n"
            output += result.stdout + result.stderr
        return output

    @contextmanager
    def visiting(self):
        """Request the page ten times a second. Afterwards, the set has all answers and errors."""
        url = self._reader.fill_in(f"http://{HOSTS['m1']}:8000/?[1-100000]")
        visit = f"exec curl -fsSN --rate 10/s --max-time 5 '{url}'"
        answers = set()
        with self._user.started(visit, stderr=subprocess.STDOUT) as curl:
            yield answers
            assert curl.poll() is None
            curl.terminate()
            answers.update(curl.stdout.read().decode().splitlines())


@pytest.fixture(scope="module")
def reader():
    with docker_lab("rdme", *HOSTS, settings=f'socket-group = "{SOCKET_GROUP}"\n') as hosts:
        # This kernel may lack ESP. tests/kernel/test_readme.py runs the unchanged commands.
        yield Reader(hosts, README.replace(" --opt encrypted", ""))


@pytest.fixture
def laptop(reader):
    with ExitStack() as cleanup:
        yield Laptop(reader, Office(reader.hosts, cleanup).add_laptop())


@pytest.fixture
def cluster(reader):
    return Cluster(reader.hosts.lab)


def running_nodes(cluster, service):
    rows = cluster.swarm("m1", "service", "ps", "--format={{.Node}} {{.CurrentState}}", service)
    return sorted(re.findall(r"(\w+) Running", rows))


def test_the_project_survives_its_releases_and_spreads_to_a_second_node(reader, laptop, cluster):
    reader.follow(until="swarm join")
    assert "in the rules of" not in laptop.follow(example("readme-deploy"))

    with laptop.visiting() as answers:
        output = laptop.follow(example("readme-release"))
        laptop.follow(example("readme-broken"))
    assert re.search(r"web-2 +\| .*response:200", output)
    assert answers == {"Hello", "Hello again"}

    reader.follow(until="swarm network create")
    laptop.follow(example("readme-spread"))
    eventually(lambda: running_nodes(cluster, "shop_web"), ["m1", "w1"])
    assert running_nodes(cluster, "shop_cache") == ["m1"]
    assert "shop_cache" in cluster.swarm("m1", "service", "homes")
    assert "shop_" not in cluster.swarm("m1", "policy", "check")


@pytest.mark.distribution
def test_two_hosts_form_a_cluster(reader, cluster):
    reader.follow()
    hostnames = cluster.swarm("m1", "node", "ls", "--format={{.Hostname}}")
    assert sorted(hostnames.split()) == ["m1", "w1"]
