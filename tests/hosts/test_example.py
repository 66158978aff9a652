"""The package's example works on three hosts with systemd, as in ``example_session.txt``.

The hosts cannot reach the internet, so the example uses the equivalents of its public images.
The lab's registry stands for Docker Hub, and nothing is pushed to it.
"""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path

import pytest
from support.application import images
from support.application.registry import ADDRESS, Registry
from support.docker.readme import comparable, console_steps
from support.hosts.systemd_hosts import booted_hosts
from support.waiting import eventually

SESSION = Path(__file__).with_name("example_session.txt").read_text()
STEPS = console_steps(SESSION)
"""Host, command and output. Without an output, the command only has to succeed."""

COMPOSE_PLUGIN = "/usr/local/lib/docker/cli-plugins/docker-compose"
REPEATABLE = ("swarm node ls", "swarm stack services", "curl", "swarm flows")
USE_LAB_IMAGES = rf"""
sed -Ei 's,image: (traefik|postgres),image: {ADDRESS}/public/\1,' stack.yml
sed -i 's,^FROM ,FROM {ADDRESS}/public/,' web/Dockerfile
"""


class Reader:
    """Types the session's commands, with the lab's addresses and credentials."""

    def __init__(self, hosts):
        self.hosts = {host.name: host for host in hosts}
        self.shell_state = dict.fromkeys(self.hosts, "")
        self.placeholders = {"192.0.2.10": hosts[0].address}

    def type(self, host, command):
        for placeholder, value in self.placeholders.items():
            command = command.replace(placeholder, value)
        output = self.hosts[host].run(self.shell_state[host] + command, seconds=700)
        if command.startswith("cd "):
            self.shell_state[host] += f"{command}\n"
        if command == "cd shop":
            self.type(host, USE_LAB_IMAGES)
        if token := re.search(r"SWMTKN-1-\S+", output):
            self.placeholders["SWMTKN-1-..."] = token[0]
        for placeholder, value in self.placeholders.items():
            output = output.replace(value, placeholder)
        return output

    def follow(self, host, command, shown):
        if command.startswith(REPEATABLE):
            eventually(
                lambda: comparable(self.type(host, f"{command} || echo failed")),
                comparable(shown),
                seconds=180,
            )
        else:
            output = self.type(host, command)
            assert not shown or comparable(output) == comparable(shown), command


@pytest.fixture
def reader(package, host_image, tmp_path):
    with (
        booted_hosts("tut", ("m1", "w1", "w2"), host_image, tmp_path) as hosts,
        Registry(hosts[0]._lab, public=True) as registry,
    ):
        registry.publish("public/traefik:v3.7", images.traefik())
        registry.publish("public/postgres:17-alpine", images.postgres())
        registry.publish("public/python:3.13-alpine", images.python())
        settings = json.dumps({"insecure-registries": [ADDRESS]}).encode()
        for host in hosts:
            host.run("cat > /etc/docker/daemon.json; systemctl reload docker", settings)
            host.run(f"cat > {package.name}", package.read_bytes())
        compose = Path(shutil.which("docker-compose")).read_bytes()
        hosts[0].run(f"cat > compose; install -D compose {COMPOSE_PLUGIN}", compose)
        yield Reader(hosts)


@pytest.mark.lab
@pytest.mark.long
@pytest.mark.release
@pytest.mark.timeout(1200)
def test_the_example_is_deployed_changed_and_removed(reader):
    assert len(STEPS) == SESSION.count("$ ") > 0
    for step in STEPS:
        reader.follow(*step)
