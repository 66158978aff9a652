"""The lab's namespaces beside those of others."""

from __future__ import annotations

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

from swarm.linux import libc
from swarmctl.lab import links

SCRIPT = """
import subprocess
from swarmctl.lab.hosts import create_underlay, remove_underlay
from swarmctl.lab.state import LabState

lab = LabState("probe")
create_underlay(lab)
subprocess.run(["ip", "netns", "add", "other"], check=True)
remove_underlay(lab)
left = subprocess.run(["ip", "netns"], capture_output=True, text=True, check=True).stdout
assert left.split() == ["other"], left
subprocess.run(["ip", "netns", "delete", "other"], check=True)
create_underlay(lab)
remove_underlay(lab)
assert not lab.underlay_netns.parent.exists()
"""


def test_a_lab_can_be_removed_after_the_first_ip_netns_add() -> None:
    """If ``ip netns add`` hid the lab's namespaces, ``swarm lab down`` would fail with EBUSY."""
    # A /run of its own, where nobody has used "ip netns" yet.
    script = 'mount -t tmpfs tmpfs /run && exec "$@"'
    command = ["unshare", "--mount", "sh", "-c", script, "sh", sys.executable, "-c", SCRIPT]
    ended = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert ended.returncode == 0, ended.stderr


def test_the_gateway_keeps_its_mac_address_when_a_host_is_added() -> None:
    def addresses() -> tuple[str, str]:
        libc.unshare(libc.CLONE_NEWNET)
        links.add_bridge("bridge", 1500)
        before = links.mac("bridge")
        subprocess.run(["ip", "link", "add", "port", "type", "veth"], check=True)
        links.plug("port", "bridge")
        return before, links.mac("bridge")

    with ThreadPoolExecutor(1) as thread:
        before, after = thread.submit(addresses).result()
    assert after == before
