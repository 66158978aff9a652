"""What the doctor says about the real interfaces of other programs."""

from __future__ import annotations

import subprocess

import pytest

from agent.dataplane.names import DEVICE_GROUP
from swarm.linux.netns import in_new_netns
from swarmctl.diagnose.local import interfaces, netstate

pytestmark = pytest.mark.netns


def links(*definitions):
    with in_new_netns():
        for definition in definitions:
            subprocess.run(["ip", "link", "add", *definition.split()], check=True)
        return netstate.dump("links")["links"]


@pytest.mark.parametrize(
    ("options", "status", "words"),
    [
        ("id 42", "ok", "can share"),
        ("id 4097", "warning", "VNI 4097"),
        ("id 42 gbp", "warning", "'gbp'"),
        ("external", "warning", "'external'"),
    ],
)
def test_vxlan_devices(options, status, words):
    check = interfaces.judge_vxlan_devices(links(f"site type vxlan dstport 4789 {options}"))
    assert check.status == status
    assert words in check.text


def test_names_that_firewalld_confuses():
    both = links("gwlan type bridge", f"gw1 group {DEVICE_GROUP} type bridge")
    (check,) = interfaces.judge_names_with_firewalld(both)
    assert "gwlan" in check.text
