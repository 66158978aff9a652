"""The commands of Docker's page about overlay networks work exactly as they are written there.

https://docs.docker.com/engine/network/drivers/overlay/
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from support.docker.docker_clients import DockerLab

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long, pytest.mark.release]

COMMANDS = (Path(__file__).parent / "docker_page.txt").read_text().replace("\\\n", " ").splitlines()


def test_the_page_line_by_line(docker_cluster: DockerLab) -> None:
    hosts = docker_cluster
    hosts.docker("m1", "network", "create", "-d", "overlay", "--attachable", "multi-host-network")
    for line in COMMANDS:
        result = hosts.lab.run("m1", "sh", "-c", line, timeout=120)
        assert result.returncode == 0, f"{line}: {result.stderr}"
    names = hosts.docker(
        "m1", "network", "ls", "--filter", "driver=overlay", "--format", "{{.Name}}"
    )
    assert names.split() == [
        "ingress",
        "multi-host-network",
        "my-attachable-multi-host-network",
        "my-attachable-overlay",
    ]
    options = "{{json .Options}}"
    shown = hosts.docker(
        "m1", "network", "inspect", "-f", options, "my-attachable-multi-host-network"
    )
    assert '"encrypted":""' in shown

    # After some errors, clients would try to pull the image.
    refusal = hosts.refusal("m1", "run", "--network", "nothing", "busybox", "sh")
    assert re.search("Error response from daemon: (.*: )?network nothing not found", refusal)

    # "Containers are discoverable by doing a DNS lookup using the container name", across
    # hosts.
    network = ("--network", "my-attachable-overlay")
    hosts.docker(
        "w1", "run", "-d", "--name", "web", *network, "busybox", "httpd", "-f", "-h", "/www"
    )
    hosts.until(
        "m1",
        ["run", "--rm", *network, "busybox", "sh", "-c", "wget -qO- http://web/ || true"],
        "hello from docker",
    )
    # "Publishing ports of a container on an overlay network"
    page = ("busybox", "httpd", "-f", "-h", "/www")
    ports = ("-p", "8080:80/tcp", "-p", "8080:80/udp")
    hosts.docker("m1", "run", "-d", "--name", "open", *ports, *network, *page)
    address = hosts.lab.state.require("m1").address
    hosts.until_served("w1", f"http://{address}:8080/", "hello from docker\n")
    hosts.docker("m1", "rm", "-f", "open")
    hosts.docker("w1", "rm", "-f", "web")
