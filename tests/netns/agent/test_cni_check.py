"""What CNI's CHECK finds in a container that nobody repairs."""

from __future__ import annotations

import subprocess

import pytest

from agent.engines.cni import requests
from agent.engines.cni.server import check_interface
from agent.networks import Attachment
from swarm.errors import SwarmError
from swarm.linux.netns import NetnsDirectory

pytestmark = pytest.mark.netns

SETUP = (
    "ip link add eth0 up type veth peer name other; ip link set other up; "
    "ip addr add 10.0.1.2/24 dev eth0; ip route add default via 10.0.1.1"
)
DEFAULT = [{"dst": "0.0.0.0/0"}]


@pytest.mark.parametrize(
    ("change", "listed", "problem"),
    [
        ("true", DEFAULT, ""),
        ("ip route del default", DEFAULT, "the container has no route to 0.0.0.0/0"),
        ("ip route del default", [], ""),  # a later plugin has removed it
        ("ip route replace default via 10.0.1.9", DEFAULT, ""),
        ("ip route del 10.0.1.0/24", [], "the container has no route to 10.0.1.0/24"),
        ("ip addr flush dev eth0", [], "interface eth0 lacks the address 10.0.1.2/24"),
        ("ip link set eth0 down", [], "interface eth0 is down"),
        ("ip link del eth0", [], "interface eth0 is missing from the container"),
    ],
)
def test_check(tmp_path, change, listed, problem):
    namespaces = NetnsDirectory(tmp_path / "netns")
    namespaces.create("box")
    attachment = Attachment(
        **dict.fromkeys(("endpoint_id", "attachment_id", "network_id", "target", "mac"), ""),
        container_id="",
        container_name="box",
        netns=str(namespaces.path("box")),
        interface="eth0",
        addresses=("10.0.1.2/24",),
        default_route=True,
    )
    request = requests.Request(command="CHECK", previous={"routes": listed})
    found = ""
    try:
        script = f"{SETUP}; {change}"
        subprocess.run(["nsenter", f"--net={attachment.netns}", "sh", "-ec", script], check=True)
        check_interface(
            attachment,
            requests.expected_addresses(request, attachment),
            requests.expected_routes(request, attachment),
        )
    except SwarmError as error:
        found = str(error)
    finally:
        namespaces.remove_directory()
    assert found == problem
