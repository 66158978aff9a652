"""A Docker swarm in an unprivileged container is checked, migrated and used, under systemd."""

import json
import sys
from pathlib import Path

import pytest
from support.hosts.systemd_hosts import boot
from support.hosts.unprivileged_hosts import UnprivilegedHost
from support.lab.labs import clean_lab
from support.lab.releases import PROJECT

from swarmctl.lab import hosts
from swarmctl.lab.image import IMAGE, busybox_image
from swarmctl.lab.state import Host, LabState

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.release, pytest.mark.timeout(600)]

SERVER = f"--no-resolve-image --stop-grace-period 1s {IMAGE} httpd -f -p 8080 -h /www"


@pytest.fixture
def host(host_image, tmp_path):
    with clean_lab("uns") as lab:
        state = LabState(lab.name)
        hosts.create_underlay(state)
        entry = Host(name="m1", role="bare", number=1)
        shared = sorted({PROJECT, Path(sys.prefix), Path(sys.base_prefix)} - {Path("/usr")})
        host = UnprivilegedHost(state, entry, host_image, tmp_path / "m1", shared)
        try:
            boot(host)
            host.run(f"docker import - {IMAGE}", busybox_image("page"))
            launcher = f'#!/bin/sh\nPYTHONPATH={PROJECT} exec {sys.prefix}/bin/swarm "$@"\n'
            host.run("cat > /usr/local/bin/swarm; chmod +x /usr/local/bin/swarm", launcher.encode())
            host.run(f"cp {PROJECT}/deploy/systemd/swarm.* /etc/systemd/system")
            host.run("systemctl enable --now swarm.socket swarm.service")
            yield host
        finally:
            host.destroy()


def test_a_swarm_is_migrated_only_once_the_kernel_allows_it(host):
    host.run(f"docker swarm init --advertise-addr {host.address}")
    host.run("docker network create -d overlay --attachable blue")
    host.run("echo hush | docker secret create word -")
    host.run(f"docker service create -d --name old --network blue --endpoint-mode dnsrr {SERVER}")
    host.until("docker service ls", "1/1")

    restricted = "unshare --mount sh -c 'mount -o bind,ro /proc/sys/net /proc/sys/net; {}'"
    check = host.attempt(restricted.format("/usr/local/bin/swarm migrate check --format json"))
    assert check.returncode == 2, check.stdout
    finding = json.loads(check.stdout)["Findings"][0]
    assert finding["Code"] == "kernel"
    assert "user namespace" in finding["Advice"]
    assert host.attempt(restricted.format("/usr/local/bin/swarm migrate")).returncode == 2
    assert host.run("docker info -f {{.Swarm.LocalNodeState}}") == "active"

    host.run("/usr/local/bin/swarm migrate --timeout 60")
    host.run(
        f"docker service create -d --name new --network blue --secret word -p 80:8080 {SERVER}"
    )
    await_working(host)
    host.run("systemctl restart swarm")
    await_working(host)
    host.until("/usr/local/bin/swarm doctor", "forbids its BPF programs in a user namespace")


def await_working(host):
    host.until(f"curl -fsS -m 3 http://{host.address}", "page")
    host.until("docker exec $(docker ps -qf name=new) cat /run/secrets/word", "hush")
    for client, server in (("old", "new"), ("new", "old")):
        in_client = f"timeout 5 docker exec $(docker ps -qf name={client})"
        host.until(f"{in_client} wget -qO- http://{server}:8080", "page")
